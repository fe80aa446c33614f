// A small client of kvnode's native protocol, which docs/protocol.md describes.
//
// The client has one connection, to one member. If that member dies or stops responding, the client
// connects to the next one and resends all unanswered requests, so nothing is lost. Nothing is
// executed twice either, because each write has a sequence number that the cluster remembers. A
// watch resumes at the revision after the last one that it has seen.

import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import protobuf from 'protobufjs';
import { Dealer } from 'zeromq';

// Message opcodes.
const HELLO = 1, HELLO_OK = 2, REQUESTS = 3, RESPONSES = 4, PING = 5, PONG = 6, GOODBYE = 7;
const ERROR = 8, CREDIT = 9, CANCEL = 11, TAKEN = 12, LEAVING = 13;

// Request kinds. The protocol has more, so add the ones that you need.
const KINDS = {
  PUT: { number: 1, request: 'PutRequest', response: 'PutResponse', write: true },
  RANGE: { number: 2, request: 'RangeRequest', response: 'RangeResponse' },
  TXN: { number: 4, request: 'TxnRequest', response: 'TxnResponse', write: true },
  WATCH: { number: 61, request: 'WatchRequest', response: 'WatchResponse', stream: true },
};

// The state flags of a response.
const MORE_RESPONSES_FOLLOW = 2, MESSAGE_CONTINUES = 4;

// Refusals after which another member may work: TIMEOUT, NO_LEADER, STOPPED, CORRUPT, UNAVAILABLE,
// UNHEALTHY, NOT_LEADER, NOT_FOR_LEARNER and QUARANTINED.
const TRY_NEXT_MEMBER = new Set([16, 17, 18, 19, 31, 39, 41, 45, 46]);
const OUTCOME_UNKNOWN = 24;

const PAUSE = 100; // Milliseconds between connection attempts, to avoid flooding the cluster.
const HEARTBEAT = 1000; // Milliseconds between two PINGs.
const SILENCE = 3000; // Milliseconds until we give up. A paused process keeps its connection open.
const WATCH_WINDOW = 1 << 20; // Bytes of events that are buffered for a slow reader.

// The schemas import each other by their paths from the repository's root.
const repository = fileURLToPath(new URL('../../', import.meta.url));
const schemas = new protobuf.Root();
schemas.resolvePath = (importer, path) => repository + path;
schemas.loadSync('kvnode/proto/kvnodepb.proto', { keepCase: true });

function encode(name, message) {
  const type = schemas.lookupType(name);
  return type.encode(type.fromObject(message)).finish();
}

function decode(name, bytes) {
  const type = schemas.lookupType(name);
  // 64-bit integers become BigInt, because a Number would round the session ID.
  return type.toObject(type.decode(bytes), { longs: BigInt, defaults: true });
}

/** The node refused a request. docs/protocol.md explains each `code`. */
export class Refusal extends Error {
  constructor(code, detail) {
    super(`kvnode refused a request with code ${code}: ${detail || 'no detail'}`);
    this.code = code;
  }
}

export class Client {
  #endpoints;
  #closed = false;
  #socket = null;
  #handshaken = false; // Has the member answered this connection's HELLO?

  #requests = new Map(); // All unanswered requests by id, oldest first.
  #unsent = []; // The requests that have not been sent on this connection yet.
  #lastId = 0;
  #inFlight = 0; // Bytes of the unanswered requests on this connection.
  #credit = 0; // The limit for #inFlight.

  #session = 0n;
  #lastSequence = 0n;
  #openSequences = new Set(); // The sequence numbers of unanswered writes, lowest first.
  #window = 0n; // How far apart the open sequence numbers may be.

  /** endpoints: where the members serve the native protocol, as in ['tcp://127.0.0.1:2382']. */
  constructor(endpoints) {
    this.#endpoints = endpoints;
    this.#stayConnected();
  }

  /** Writes a key. Returns the revision of the write. */
  async put(key, value) {
    const message = { key: Buffer.from(key), value: Buffer.from(value) };
    return (await this.request('PUT', message)).header.revision;
  }

  /** Reads a key. Returns its mvccpb.KeyValue, or undefined if it does not exist. */
  async get(key) {
    return (await this.request('RANGE', { key: Buffer.from(key) })).kvs[0];
  }

  /** Sends a request of any kind but WATCH. Returns the whole response. */
  request(name, message) {
    const kind = KINDS[name];
    const body = encode(`etcdserverpb.${kind.request}`, message);
    return new Promise((resolve, reject) => {
      this.#add({ kind, body, window: 0, deliver: resolve, fail: reject });
    });
  }

  /** Watches `key`, or the keys from `key` up to `range_end`. Returns when the watch exists. */
  async watch(key, range_end = '', start_revision = 0n) {
    const wanted = { key: Buffer.from(key), range_end: Buffer.from(range_end), start_revision };
    const watch = new Watch(wanted, (opcode, bytes) => {
      const body = Buffer.alloc(opcode === TAKEN ? 8 : 4);
      body.writeUInt32LE(watch.id);
      if (opcode === TAKEN) body.writeUInt32LE(bytes, 4);
      else this.#requests.delete(watch.id);
      if (watch.sent) this.#send(opcode, [body]);
    });
    this.#add(watch);
    await watch.read(); // The first response only says that the watch exists.
    return watch;
  }

  /** Closes the connection. Unanswered writes fail, but may have been executed. */
  close() {
    this.#closed = true;
    this.#send(GOODBYE, [], 0, this.#session);
    this.#socket.close();
    this.#failAll(new Error('the client was closed'));
  }

  // --- connections ---------------------------------------------------------------------------

  async #stayConnected() {
    for (let turn = 0; !this.#closed; turn++) {
      const endpoint = this.#endpoints[turn % this.#endpoints.length];
      await this.#useConnection(endpoint).catch(error => this.#failAll(error));
      await sleep(PAUSE);
    }
  }

  // Returns when the connection has ended. To end it, close the socket.
  async #useConnection(endpoint) {
    // libzmq must not reconnect by itself (-1), because the new connection would lack a HELLO. It
    // needs no high-water mark (0), because the credit limits what we send.
    const socket = new Dealer({ reconnectInterval: -1, sendHighWaterMark: 0, linger: 100 });
    this.#socket = socket;
    socket.events.on('close', () => socket.close()); // Nothing is listening at the endpoint.
    socket.events.on('disconnect', () => socket.close());
    socket.connect(endpoint);
    const hello = { version_min: 1, version_max: 1, session: this.#session, want_session: true };
    this.#send(HELLO, [encode('kvnodepb.Hello', hello)]);

    let lastReceived = performance.now();
    const heartbeat = setInterval(() => {
      if (performance.now() - lastReceived > SILENCE) socket.close();
      else if (this.#handshaken) this.#send(PING);
    }, HEARTBEAT);
    try {
      for await (const [message] of socket) {
        // A member that is cut off from the others answers PINGs, but not writes.
        if (message[4] !== PONG || this.#openSequences.size === 0) {
          lastReceived = performance.now();
        }
        this.#receive(message);
      }
    } finally {
      clearInterval(heartbeat);
      socket.close();
      this.#handshaken = false;
    }
  }

  #send(opcode, parts = [], count = 0, session = 0n, lowestOpen = 0n) {
    const header = Buffer.alloc(32);
    header.write('KVN1');
    header.writeUInt8(opcode, 4);
    header.writeUInt32LE(count, 8);
    header.writeBigUInt64LE(session, 16);
    header.writeBigUInt64LE(lowestOpen, 24);
    // Sending fails on a closed socket. The next connection resends the requests.
    this.#socket.send(Buffer.concat([header, ...parts])).catch(() => {});
  }

  #receive(message) {
    if (message.toString('latin1', 0, 4) !== 'KVN1') throw new Error('this is not kvnode');
    const body = message.subarray(32);
    switch (message.readUInt8(4)) { // Other opcodes are ignored.
      case HELLO_OK:
        return this.#onHelloOk(decode('kvnodepb.HelloOk', body));
      case RESPONSES:
        return this.#readResponses(body, message.readUInt32LE(8));
      case CREDIT:
        this.#credit = Number(body.readBigUInt64LE());
        return this.#sendRequests();
      case LEAVING:
        return this.#socket.close();
      case ERROR: {
        const code = body.readUInt32LE();
        if (!TRY_NEXT_MEMBER.has(code)) this.#failAll(new Refusal(code, body.toString('utf8', 4)));
        return this.#socket.close();
      }
    }
  }

  #onHelloOk(hello) {
    if (hello.session !== this.#session) {
      // The old session has ended, so we cannot know which of its open writes were executed.
      for (const request of this.#requests.values()) {
        if (request.sequence) this.#fail(request, new Refusal(OUTCOME_UNKNOWN, 'session ended'));
      }
      this.#session = hello.session;
      this.#lastSequence = 0n;
    }
    this.#window = BigInt(hello.window);
    this.#credit = Number(hello.credit_bytes);
    this.#inFlight = 0;
    this.#unsent = [...this.#requests.values()];
    for (const request of this.#unsent) request.sent = false;
    this.#handshaken = true;
    this.#sendRequests();
  }

  // --- requests ------------------------------------------------------------------------------

  #add(request) {
    do this.#lastId = (this.#lastId + 1) >>> 0; while (this.#requests.has(this.#lastId));
    Object.assign(request, { id: this.#lastId, sequence: 0n, attempts: 0, sent: false, parts: [] });
    this.#requests.set(request.id, request);
    // Requests from the same turn of the event loop are sent in one message.
    if (this.#unsent.push(request) === 1) setImmediate(() => this.#sendRequests());
  }

  #sendRequests() {
    const items = [];
    while (this.#handshaken && this.#unsent.length > 0 && this.#maySend(this.#unsent[0])) {
      const request = this.#unsent.shift();
      if (!this.#requests.has(request.id)) continue; // It has failed or was cancelled.
      if (request.kind.write && !request.sequence) {
        request.sequence = ++this.#lastSequence;
        this.#openSequences.add(request.sequence);
      }
      request.sent = true;
      request.attempts += 1;
      request.parts = [];
      const { body } = request;
      const item = Buffer.alloc(24);
      item.writeUInt32LE(request.id, 0);
      item.writeUInt32LE(body.length, 4);
      item.writeUInt8(request.kind.number, 8);
      item.writeUInt32LE(request.window, 12);
      item.writeBigUInt64LE(request.sequence, 16);
      items.push(item, body);
      if (!request.kind.stream) this.#inFlight += 24 + body.length;
    }
    if (items.length === 0) return;
    this.#send(REQUESTS, items, items.length / 2, this.#session, this.#lowestOpen());
  }

  #lowestOpen() {
    const [lowest = this.#lastSequence + 1n] = this.#openSequences;
    return lowest;
  }

  #maySend({ kind, body, sequence }) {
    if (kind.stream) return true;
    if (this.#inFlight + 24 + body.length > this.#credit) return false;
    if (!kind.write || sequence) return true;
    return this.#session !== 0n && this.#lastSequence + 1n < this.#lowestOpen() + this.#window;
  }

  #readResponses(responses, count) {
    let offset = 0;
    while (count-- > 0) {
      const request = this.#requests.get(responses.readUInt32LE(offset));
      const end = offset + 16 + responses.readUInt32LE(offset + 4);
      const code = responses.readUInt8(offset + 8);
      const state = responses.readUInt8(offset + 9);
      const body = responses.subarray(offset + 16, end);
      offset = end;
      if (!request) continue; // It was cancelled.
      if (code) this.#refused(request, code, body.toString());
      else this.#answered(request, state, body);
    }
    if (offset !== responses.length) throw new Error('a RESPONSES message has the wrong length');
    // A client that has lost its session connects again for a new one.
    if (!this.#session && this.#openSequences.size === 0) this.#socket.close();
    this.#sendRequests(); // The responses have freed credit.
  }

  #answered(request, state, body) {
    request.parts.push(body);
    if (state & MESSAGE_CONTINUES) return;
    const whole = Buffer.concat(request.parts);
    request.parts = [];
    if (!(state & MORE_RESPONSES_FOLLOW)) this.#forget(request);
    request.deliver(decode(`etcdserverpb.${request.kind.response}`, whole), whole.length);
  }

  #refused(request, code, detail) {
    if (TRY_NEXT_MEMBER.has(code)) {
      this.#socket.close(); // The request is kept, and goes to the next member.
    } else if (code === OUTCOME_UNKNOWN && request.attempts === 1) {
      // The cluster has evicted the session as the least recently used one. The write was not
      // executed, so it waits for a new session.
      this.#session = 0n;
      this.#openSequences.delete(request.sequence);
      Object.assign(request, { sequence: 0n, attempts: 0 });
    } else {
      this.#fail(request, new Refusal(code, detail));
    }
  }

  #forget(request) {
    this.#requests.delete(request.id);
    this.#openSequences.delete(request.sequence);
    if (!request.kind.stream) this.#inFlight -= 24 + request.body.length;
  }

  #fail(request, error) {
    this.#forget(request);
    request.fail(error);
  }

  #failAll(error) {
    for (const request of this.#requests.values()) this.#fail(request, error);
  }
}

/** The changes of some keys. Read it with `for await`: each step has events of whole revisions. */
class Watch {
  kind = KINDS.WATCH;
  #wanted; // An etcdserverpb.WatchCreateRequest that starts at the next unseen revision.
  #notify; // Sends TAKEN or CANCEL.
  #unread = [];
  #unreadBytes = 0;
  #failure = null;
  #wake = () => {};

  constructor(wanted, notify) {
    this.#wanted = { ...wanted, progress_notify: true };
    this.#notify = notify;
  }

  // Each new connection reads `body` and `window` again, so it resumes where the last one ended.
  get body() {
    return encode('etcdserverpb.WatchRequest', { create_request: this.#wanted });
  }

  get window() {
    return Math.max(1, WATCH_WINDOW - this.#unreadBytes); // 0 would mean that there is no bound.
  }

  deliver({ header, events, created, canceled, cancel_reason, compact_revision }, bytes) {
    if (canceled) {
      this.#notify(CANCEL); // Otherwise the stream would stay open without a watch.
      const reason = cancel_reason || `the history begins with revision ${compact_revision}`;
      return this.fail(new Error(`the watch has ended: ${reason}`));
    }
    if (events.length > 0) this.#wanted.start_revision = events.at(-1).kv.mod_revision + 1n;
    // A watch of past revisions gets `created` before its old events, so it must not skip ahead.
    else if (!created || !this.#wanted.start_revision) {
      this.#wanted.start_revision = header.revision + 1n;
    }
    this.#unread.push({ events, bytes });
    this.#unreadBytes += bytes;
    this.#wake();
  }

  fail(error) {
    this.#failure = error;
    this.#wake();
  }

  /** Waits for the next response. Returns its events. */
  async read() {
    while (this.#unread.length === 0) {
      if (this.#failure) throw this.#failure;
      await new Promise(resolve => { this.#wake = resolve; });
    }
    const { events, bytes } = this.#unread.shift();
    this.#unreadBytes -= bytes;
    this.#notify(TAKEN, bytes);
    return events;
  }

  async* [Symbol.asyncIterator]() {
    try {
      for (;;) {
        const events = await this.read();
        if (events.length > 0) yield events;
      }
    } finally {
      this.#notify(CANCEL); // The reader has left the loop.
    }
  }
}
