// One connection to one member: its socket, handshake, heartbeats and credit. It resends nothing.

import { randomBytes } from 'node:crypto';
import { Dealer } from 'zeromq';
import { KvnodeError } from './errors.js';
import {
  Opcode, REQUEST_HEAD_BYTES, decodeResponses, encodeFrame, encodeRequest, encodeUint32, isProof,
  joiner, split,
} from './frames.js';
import { decode, encode } from './messages.js';

// The limits of "Heartbeats" in docs/reference/protocol.md.
const SILENT_HEARTBEATS = 3, LATE_PONGS = 2, BYTES_PER_PONG = 2 << 20;
const IDLE_HEARTBEATS = 10; // An idle connection uses only one in so many.
// A gateway sends long messages in pieces. An impostor's frame could exhaust memory.
const CURVE_FRAME_BYTES = 64 << 10;
const NO_PROOF = 'the server did not prove that it has the CURVE key, so it may be an impostor';

export class Connection {
  limits = null; // The latest HelloOk.
  timedOut = false; // HELLO was not answered in time.
  #socket;
  #awaitsProof = false; // See "The server's proof" in docs/reference/protocol.md.
  #isBusy;
  #leaving = false;
  #askedForSession = false;
  #credit = 0;
  #pending = new Map(); // The attempts without a response, by id, oldest first.
  #creditUsed = 0;
  #timer;
  #heartbeats = 0;
  #silentHeartbeats = 0;
  #timed; // The oldest attempt at the last PING.

  /** `isBusy` returns whether the client has any requests or streams. */
  constructor(curve, isBusy) {
    this.#isBusy = isBusy;
    // libzmq must not reconnect by itself (-1), because the new connection would lack a HELLO. It
    // needs no high-water marks (0), because the credit and the streams' windows bound both queues.
    this.#socket = new Dealer({
      reconnectInterval: -1, sendHighWaterMark: 0, receiveHighWaterMark: 0, sendTimeout: 0,
      linger: 1000, ...curve,
    });
    if (curve) {
      this.#awaitsProof = true;
      this.#socket.routingId = randomBytes(16).toString('hex');
      this.#socket.maxMessageSize = CURVE_FRAME_BYTES;
    }
    this.#socket.events.on('close', () => this.close()); // Nothing is listening at the endpoint.
    this.#socket.events.on('disconnect', () => this.close());
  }

  /** Yields the responses in each frame from HELLO_OK on, until the connection ends. */
  async* run(nextAddress, hello, helloMs) {
    try {
      const address = await nextAddress();
      this.#socket.ipv6 = address.includes('[');
      this.#socket.connect(address);
      const sendHello = () => this.send(Opcode.HELLO, [encode('Hello', hello)]);
      if (this.#awaitsProof) this.send(Opcode.PROOF);
      else sendHello();
      this.#timer = setTimeout(() => { this.timedOut = true; this.close(); }, helloMs);
      const join = joiner();
      for await (const [frame] of this.#socket) {
        if (this.#awaitsProof) {
          if (!isProof(frame, this.#socket.routingId)) throw new Error(NO_PROOF);
          this.#awaitsProof = false;
          sendHello();
          continue;
        }
        this.#silentHeartbeats = 0;
        const message = join(frame);
        if (!message) continue;
        const responses = this.#receive(message);
        if (this.limits) yield responses;
        if (this.#leaving && this.#pending.size === 0) return;
      }
    } finally {
      clearTimeout(this.#timer);
      this.close();
    }
  }

  get ready() {
    return this.limits !== null && !this.#leaving && !this.#socket.closed;
  }

  /** Returns the request as an item of REQUESTS. A late response ends the connection. */
  admit(request) {
    const item = encodeRequest(request);
    this.#pending.set(request.id, { request, credit: item.length, pongs: 0 });
    this.#creditUsed += item.length;
    return item;
  }

  /** Sends HELLO again to open a session. Reads and streams continue meanwhile. */
  askForSession(hello) {
    if (this.#askedForSession) return;
    this.#askedForSession = true;
    this.send(Opcode.HELLO, [encode('Hello', { ...hello, want_session: true })]);
  }

  /** Whether the request would exceed the credit even if it were the only one. */
  isTooLarge({ body }) {
    return body.length > this.#credit - REQUEST_HEAD_BYTES;
  }

  hasCreditFor({ body }) {
    return this.#creditUsed + REQUEST_HEAD_BYTES + body.length <= this.#credit;
  }

  async send(...frame) {
    try {
      // All pieces are queued at once, so that those of two frames can't mix.
      await Promise.all(Array.from(split(encodeFrame(...frame)), part => this.#socket.send(part)));
    } catch {
      this.#socket.close(); // The next connection resends the requests.
    }
  }

  /** Accepts no more requests, and closes once the pending ones have their responses. */
  leave() {
    this.#leaving = true;
  }

  close() {
    if (this.limits) this.send(Opcode.GOODBYE, [], this.limits.session);
    this.#socket.close();
  }

  #receive({ opcode, count, body }) {
    switch (opcode) {
      case Opcode.RESPONSES:
        return this.#onResponses(decodeResponses(body, count));
      case Opcode.HELLO_OK:
        this.#onHelloOk(decode('HelloOk', body));
        break;
      case Opcode.PONG:
        this.#onPong(body);
        break;
      case Opcode.CREDIT:
        this.#credit = Number(body.readBigUInt64LE());
        break;
      case Opcode.LEAVING:
        this.leave();
        break;
      case Opcode.ERROR:
        throw new KvnodeError(body.readUInt32LE(), body.toString('utf8', 4));
    }
    return [];
  }

  #onHelloOk(limits) {
    this.limits = limits;
    this.#credit = Number(limits.credit_bytes);
    clearTimeout(this.#timer);
    this.#timer = setInterval(() => this.#onHeartbeat(), limits.heartbeat_ms);
  }

  #onHeartbeat() {
    this.#heartbeats += 1;
    if (!this.#isBusy() && this.#pending.size === 0 && this.#heartbeats % IDLE_HEARTBEATS) return;
    [this.#timed] = this.#pending.values();
    const patience = this.#timed?.request.patience ?? 1;
    if (++this.#silentHeartbeats >= SILENT_HEARTBEATS * patience) this.#giveUp();
    else this.send(Opcode.PING, [encodeUint32(this.#heartbeats)]);
  }

  // Counts a PONG against the oldest request, unless a slow link has delayed the PONG too.
  #onPong(body) {
    const attempt = this.#timed;
    if (!this.#pending.has(attempt?.request.id)) return;
    if (!body.equals(encodeUint32(this.#heartbeats))) return;
    const limit = LATE_PONGS + Math.floor(attempt.credit / BYTES_PER_PONG);
    if (++attempt.pongs >= limit * attempt.request.patience) this.#giveUp();
  }

  #giveUp() {
    if (this.#timed) this.#timed.request.patience *= 2;
    this.close();
  }

  #onResponses(responses) {
    for (const { id } of responses) {
      this.#creditUsed -= this.#pending.get(id)?.credit ?? 0;
      this.#pending.delete(id);
    }
    return responses;
  }
}
