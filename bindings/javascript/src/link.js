// Delivers requests to a cluster, over one connection at a time.
//
// If a member dies or stops responding, the link connects to the next one and resends all
// unanswered requests, so nothing is lost. Nothing is executed twice either, because each write has
// a sequence number that the cluster remembers.

import { setTimeout as sleep } from 'node:timers/promises';
import { Addresses } from './addresses.js';
import { Connection } from './connection.js';
import { AMBIGUOUS, Code, KvnodeError, RETRY } from './errors.js';
import { Opcode, encodeRequest, encodeUint32 } from './frames.js';
import { decode } from './messages.js';
import { SendQueue } from './send_queue.js';

const PAUSE_MS = 100; // Between connection attempts, to avoid flooding the cluster.
// The time for a handshake doubles each time that all endpoints have been too slow.
const FIRST_HELLO_MS = 1000, LAST_HELLO_MS = 8000;
const FRAME_BYTES = 1 << 20; // No more requests are added to a frame of this size.

export class Link {
  session = 0n;
  #lastSequence = 0n;
  #openSequences = new Set(); // The sequence numbers of unanswered writes, lowest first.

  #login;
  #token = '';
  #connection;
  #closed = false;
  #lastFailure = 'no response';

  #requests = new Map(); // All unanswered requests by id, oldest first.
  #unsent = new SendQueue(); // The requests that have not been sent on this connection yet.
  #limited = []; // The requests that a rate limit has just refused on this connection.
  #sending = null;
  #lastId = 0;

  constructor(endpoints, login, curve) {
    this.#login = login;
    this.#connection = this.#newConnection(curve); // Invalid keys throw here, for the caller to see.
    this.#stayConnected(endpoints, curve);
  }

  /** Sends {kind, body, deliver(bytes), fail(error)}. `timeout` is for its first response. */
  add(request, timeout) {
    if (this.#closed) throw new KvnodeError(Code.CANCELLED, 'the client is closed');
    do this.#lastId = (this.#lastId + 1) >>> 0; while (this.#requests.has(this.#lastId));
    const expire = () => this.#giveUp(request, new KvnodeError(Code.TIMEOUT, this.#lastFailure));
    request.id = this.#lastId;
    request.sequence = 0n;
    request.attemptsInDoubt = 0;
    request.patience = 1;
    request.deadline = setTimeout(expire, timeout);
    this.#requests.set(request.id, request);
    // Requests from the same turn of the event loop are sent in one frame.
    this.#unsent.add(request);
    this.#sending ??= setImmediate(() => { this.#sending = null; this.#sendRequests(); });
  }

  /** Reports that the reader of a stream has consumed these bytes. */
  taken(stream, bytes) {
    stream.connection.send(Opcode.TAKEN, [stream.id, bytes].map(encodeUint32));
  }

  /** Sends a further request on a stream that its current connection has opened. */
  continueStream({ id, kind, connection }, body) {
    if (!this.#requests.has(id)) return;
    connection.send(Opcode.REQUESTS, [encodeRequest({ id, kind, sequence: 0n, body })]);
  }

  /** Stops waiting for a request, and cancels it if it is a stream. */
  forget(request) {
    if (!this.#requests.delete(request.id)) return;
    this.#unsent.delete(request);
    this.#openSequences.delete(request.sequence);
    clearTimeout(request.deadline);
    if (request.kind.stream) request.connection?.send(Opcode.CANCEL, [encodeUint32(request.id)]);
  }

  close() {
    this.#closed = true;
    this.#giveUpAll(new KvnodeError(Code.CANCELLED, 'the client was closed'));
    this.#connection.close();
  }

  #newConnection(curve) {
    return new Connection(curve, () => this.#requests.size > 0);
  }

  async #stayConnected(endpoints, curve) {
    const addresses = new Addresses(endpoints);
    let timeouts = 0; // Of handshakes, since a member last responded.
    for (let attempt = 0; !this.#closed; attempt++) {
      const helloMs = FIRST_HELLO_MS * 2 ** Math.floor(timeouts / endpoints.length);
      try {
        if (attempt > 0) this.#connection = this.#newConnection(curve);
        await this.#useConnection(addresses, Math.min(helloMs, LAST_HELLO_MS));
        if (!this.#connection.limits) this.#lastFailure = `no response from ${addresses.endpoint}`;
        timeouts = this.#connection.limits ? 0 : timeouts + this.#connection.timedOut;
      } catch (error) {
        this.#lastFailure = `${addresses.endpoint}: ${error.message}`;
        if (error instanceof KvnodeError) timeouts = 0;
        if (error.code === Code.INVALID_AUTH_TOKEN) this.#token = '';
        if (error instanceof KvnodeError && !RETRY.has(error.code)) this.#giveUpAll(error);
      }
      const pauseMs = PAUSE_MS * (1 - Math.random() / 2); // So that clients don't retry together.
      // An idle client waits for its next request, so it does not keep trying a wrong password.
      do await sleep(pauseMs); while (this.#requests.size === 0 && !this.#closed);
    }
  }

  async #useConnection(addresses, helloMs) {
    const connection = this.#connection;
    let limits = null;
    this.#limited = []; // A new connection resends all requests.
    for await (const responses of connection.run(() => addresses.next(), this.#hello(), helloMs)) {
      if (limits !== connection.limits) this.#onHelloOk(connection.limits);
      if (!limits) this.#unsent = new SendQueue(this.#requests.values());
      limits = connection.limits;
      for (const response of responses) this.#onResponse(response);
      this.#sendRequests();
    }
  }

  // It only resumes a session. Opening one needs a quorum, which a serializable read does not.
  #hello() {
    return {
      version_min: 1, version_max: 1, client_name: 'kvnode-js', session: this.session,
      ...(this.#token ? { token: this.#token } : this.#login),
    };
  }

  #onHelloOk({ session, token }) {
    this.#token = token || this.#token;
    if (session !== this.session) {
      for (const request of this.#requests.values()) {
        if (request.attemptsInDoubt > 0) this.#giveUp(request, new Error('the session has ended'));
        request.sequence = 0n;
      }
      this.session = session;
      this.#lastSequence = 0n;
      this.#openSequences.clear();
    }
  }

  #sendRequests() {
    const connection = this.#connection;
    if (!connection.ready) return;
    const items = [];
    let bytes = 0;
    for (const request of this.#unsent) {
      if (connection.isTooLarge(request)) {
        const detail = `${request.body.length} bytes exceed the connection's credit`;
        this.#giveUp(request, new KvnodeError(Code.REQUEST_TOO_LARGE, detail));
        continue;
      }
      if (request.kind.write && !this.session) {
        connection.askForSession(this.#hello());
        continue;
      }
      if (!connection.hasCreditFor(request) || !this.#assignSequence(request)) break;
      this.#startAttempt(request, connection);
      items.push(connection.admit(request));
      bytes += items.at(-1).length;
      if (bytes >= FRAME_BYTES) break;
    }
    if (items.length === 0) return;
    connection.send(Opcode.REQUESTS, items, this.session, this.#lowestOpen());
    this.#sendRequests();
  }

  // Returns false if the session's deduplication window is full.
  #assignSequence(request) {
    if (!request.kind.write || request.sequence) return true;
    if (this.#lastSequence + 1n - this.#lowestOpen() >= this.#connection.limits.window) return false;
    request.sequence = ++this.#lastSequence;
    this.#openSequences.add(request.sequence);
    return true;
  }

  #lowestOpen() {
    const [lowest = this.#lastSequence + 1n] = this.#openSequences;
    return lowest;
  }

  #startAttempt(request, connection) {
    this.#unsent.delete(request);
    request.connection = connection;
    request.parts = [];
    if (request.kind.write) request.attemptsInDoubt += 1;
  }

  #onResponse({ id, code, continues, final, body }) {
    const request = this.#requests.get(id);
    if (!request) return; // It has timed out or was cancelled.
    if (code === Code.APPLIED) return this.#applied(request, body);
    if (code) return this.refused(request, code, body.toString(), final);
    request.parts.push(body);
    if (continues) return;
    request.deliver(Buffer.concat(request.parts.splice(0)));
    if (request.kind.stream) clearTimeout(request.deadline);
    else this.forget(request);
  }

  #applied(request, body) {
    const { header, succeeded } = decode('TxnResponse', body); // Other kinds keep only the header.
    const error = new KvnodeError(Code.APPLIED, 'the write was executed, but its response is lost');
    this.forget(request);
    request.fail(Object.assign(error, { revision: header?.revision, succeeded }));
  }

  /** Resends the request or fails it, as the code demands. A `final` refusal covers all attempts. */
  refused(request, code, detail, final = false) {
    const error = new KvnodeError(code, detail);
    if (request.kind.write && !AMBIGUOUS.has(code)) request.attemptsInDoubt -= 1;
    const needsLogin = code === Code.USER_EMPTY && this.#login.user;
    const evicted = code === Code.OUTCOME_UNKNOWN && request.attemptsInDoubt === 0;
    if (evicted) { // The session may still exist, and would refuse this sequence again.
      this.#openSequences.delete(request.sequence);
      request.sequence = 0n;
    }
    if (code === Code.RATE_LIMITED) { // All members have the same limit, so it stays on this one.
      this.#lastFailure = error.message;
      if (this.#limited.push(request) === 1) setTimeout(() => this.#resendLimited(), PAUSE_MS);
    } else if (RETRY.has(code) || needsLogin || evicted) {
      // The next HELLO renews the login or the session, if that is needed.
      this.#lastFailure = error.message;
      this.#connection.leave();
    } else {
      if (final) request.attemptsInDoubt = 0;
      this.#giveUp(request, error);
    }
  }

  // They go first, because the unsent writes may be waiting for their sequences to close.
  #resendLimited() {
    const wanted = this.#limited.splice(0).filter(request => this.#requests.has(request.id));
    this.#unsent = new SendQueue([...wanted, ...this.#unsent]);
    this.#sendRequests();
  }

  #giveUp(request, error) {
    this.forget(request);
    const inDoubt = request.attemptsInDoubt > 0;
    const detail = `the write may have been executed (${error.message})`;
    request.fail(inDoubt ? new KvnodeError(Code.OUTCOME_UNKNOWN, detail) : error);
  }

  #giveUpAll(error) {
    for (const request of this.#requests.values()) this.#giveUp(request, error);
  }
}
