import { KINDS } from './messages.js';

/** The unsent requests. Keep-alives go first, because a lease would expire behind a long queue. */
export class SendQueue {
  #keepAlives = new Set();
  #others = new Set();

  constructor(requests = []) {
    for (const request of requests) this.add(request);
  }

  add(request) {
    this.#setOf(request).add(request);
  }

  delete(request) {
    this.#setOf(request).delete(request);
  }

  /** Requests may be deleted meanwhile. */
  * [Symbol.iterator]() {
    yield* this.#keepAlives;
    yield* this.#others;
  }

  #setOf({ kind }) {
    return kind === KINDS.LEASE_KEEP_ALIVE ? this.#keepAlives : this.#others;
  }
}
