// A client for kvnode's native protocol, which docs/protocol.md describes.

import { Link } from './link.js';
import { KINDS, decode, encode } from './messages.js';
import { Watch } from './watch.js';

export { Code, KvnodeError, StoreReplacedError } from './errors.js';
export { prefixEnd } from './messages.js';

const CLOSE_MS = 2000;
const TIMER_MS_MAX = 2 ** 31 - 1;

/**
 * Keys and values are Buffers, or strings that are sent as UTF-8. Revisions and lease IDs are
 * BigInts. A request that fails is rejected with a KvnodeError.
 */
export class Client {
  #link;
  #timeout;

  /**
   * @param {string[]} endpoints The members' native URLs, as in ['tcp://127.0.0.1:2382'].
   * @param {object} [options]
   * @param {string} [options.user] Needed with `password` if authentication is on.
   * @param {string} [options.password]
   * @param {number} [options.timeout] Milliseconds for which a request is retried.
   * @param {object} [options.curve] curveServerKey, curvePublicKey and curveSecretKey, in Z85.
   */
  constructor(endpoints, { user = '', password = '', timeout = 15_000, curve = {} } = {}) {
    const isNative = endpoint => /^tcp:\/\/.+:\d+$/.test(endpoint);
    if (!Array.isArray(endpoints) || endpoints.length === 0 || !endpoints.every(isNative)) {
      throw new TypeError("endpoints must be a list such as ['tcp://127.0.0.1:2382']");
    }
    this.#timeout = Math.min(timeout, TIMER_MS_MAX);
    this.#link = new Link(endpoints, { user, password }, curve);
  }

  /** Writes a key. Returns the revision of the write. */
  async put(key, value, { lease = 0n } = {}) {
    return (await this.request('PUT', { key, value, lease })).header.revision;
  }

  /** Writes [key, value] pairs in one request. Returns a BatchResponse: check its `refused`. */
  async putBatch(pairs) {
    const puts = Array.from(pairs, ([key, value]) => ({ key, value }));
    return this.request('PUT_BATCH', { puts });
  }

  /** Reads a key. Returns its KeyValue, or undefined if it does not exist. */
  async get(key) {
    return (await this.request('RANGE', { key })).kvs[0];
  }

  /** Deletes a key. Returns whether it existed. */
  async delete(key) {
    return (await this.request('DELETE_RANGE', { key })).deleted > 0n;
  }

  /** Sends a request such as 'TXN', with the fields of its protobuf message. Returns the response. */
  async request(name, message, timeout = this.#timeout) {
    const kind = KINDS[name];
    if (!kind) throw new TypeError(`${name} is not one of ${Object.keys(KINDS).join(', ')}`);
    const body = encode(kind.request, message);
    const response = await new Promise((deliver, fail) => {
      this.#link.add({ kind, body, deliver, fail }, timeout);
    });
    return kind.response && decode(kind.response, response);
  }

  /** Watches `key`, or the keys from `key` up to `range_end`. Returns when the watch exists. */
  watch(key, range_end = '', start_revision = 0n) {
    return Watch.open(this.#link, { key, range_end, start_revision }, this.#timeout);
  }

  /** Ends the session, and all requests and watches. An open client keeps the program running. */
  async close() {
    const { session } = this.#link;
    // A failure is harmless, because the cluster evicts unused sessions.
    if (session) await this.request('SESSION_CLOSE', { session }, CLOSE_MS).catch(() => {});
    this.#link.close();
  }
}
