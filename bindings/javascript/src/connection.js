// One connection to one member: its socket, handshake, heartbeats and credit. It resends nothing.

import { Dealer } from 'zeromq';
import { KvnodeError } from './errors.js';
import {
  Opcode, REQUEST_HEAD_BYTES, decodeFrame, decodeResponses, encodeFrame, encodeRequest,
} from './frames.js';
import { decode, encode } from './messages.js';

const HELLO_MS = 5000;
const LEAVING_MS = 2000;

export class Connection {
  limits = null; // The HelloOk, once it has arrived.
  #socket;
  #leaving = false;
  #credit = 0;
  #pending = new Map(); // The credit and the timer of each request without a response, by id.
  #creditUsed = 0;
  #silence;
  #heartbeat;

  constructor(curve) {
    // libzmq must not reconnect by itself (-1), because the new connection would lack a HELLO. It
    // needs no high-water mark (0), because the credit limits what we send.
    this.#socket = new Dealer({
      reconnectInterval: -1, sendHighWaterMark: 0, sendTimeout: 0, linger: 1000, ...curve,
    });
    this.#socket.events.on('close', () => this.close()); // Nothing is listening at the endpoint.
    this.#socket.events.on('disconnect', () => this.close());
  }

  /** Yields the responses in each frame from HELLO_OK on, until the connection ends. */
  async* run(endpoint, hello) {
    try {
      this.#socket.ipv6 = endpoint.includes('[');
      this.#socket.connect(endpoint);
      this.send(Opcode.HELLO, [encode('Hello', hello)]);
      this.#silence = setTimeout(() => this.close(), HELLO_MS);
      for await (const [frame] of this.#socket) {
        this.#silence.refresh();
        const responses = this.#receive(decodeFrame(frame));
        if (this.limits) yield responses;
        if (this.#leaving && this.#pending.size === 0) return;
      }
    } finally {
      clearTimeout(this.#silence);
      clearInterval(this.#heartbeat);
      for (const { late } of this.#pending.values()) clearTimeout(late);
      this.close();
    }
  }

  get ready() {
    return this.limits !== null && !this.#leaving && !this.#socket.closed;
  }

  /** Returns the request as an item of REQUESTS. A late response ends the connection. */
  admit(request) {
    const item = encodeRequest(request);
    const late = setTimeout(() => this.close(), request.attemptMs);
    this.#pending.set(request.id, { credit: item.length, late });
    this.#creditUsed += item.length;
    return item;
  }

  hasCreditFor({ body }) {
    return this.#creditUsed + REQUEST_HEAD_BYTES + body.length <= this.#credit;
  }

  async send(...frame) {
    try {
      await this.#socket.send(encodeFrame(...frame));
    } catch {
      this.#socket.close(); // The next connection resends the requests.
    }
  }

  /** Accepts no more requests, and closes once the pending ones have their responses. */
  leave() {
    if (!this.#leaving) setTimeout(() => this.close(), LEAVING_MS).unref();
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
    this.#heartbeat = setInterval(() => this.send(Opcode.PING), limits.heartbeat_ms);
    clearTimeout(this.#silence);
    this.#silence = setTimeout(() => this.close(), 3 * limits.heartbeat_ms);
  }

  #onResponses(responses) {
    for (const { id } of responses) {
      const { credit = 0, late } = this.#pending.get(id) ?? {};
      this.#pending.delete(id);
      this.#creditUsed -= credit;
      clearTimeout(late);
    }
    return responses;
  }
}
