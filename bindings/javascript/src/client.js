// A client for kvnode's native protocol, which docs/reference/protocol.md describes.
// client.d.ts documents the methods and their options.

import { isMainThread } from 'node:worker_threads';
import { asOptions, asPuts, asString, asTimeout, keysOf, wrongType } from './arguments.js';
import { Code, KvnodeError } from './errors.js';
import { Lease } from './lease.js';
import { Link } from './link.js';
import { KINDS, decode, encode, isReadOnly, prefixEnd, prefixRange } from './messages.js';
import { Mirror } from './mirror.js';
import { Watch } from './watch.js';

export { Code, KvnodeError, StoreReplacedError } from './errors.js';
export { prefixEnd };

const CLOSE_MS = 2000;
const CURVE_KEYS = ['curveServerKey', 'curvePublicKey', 'curveSecretKey'];

export class Client {
  #link;
  #timeout;
  #leases = new Set();
  #mirrors = new Set();

  constructor(endpoints, options = {}) {
    const { user = '', password = '', timeout = 15_000, curve, allowWorkerThread = false } =
      asOptions(options, 'user', 'password', 'timeout', 'curve', 'allowWorkerThread');
    if (typeof allowWorkerThread !== 'boolean') {
      throw wrongType('allowWorkerThread', 'true or false', allowWorkerThread);
    }
    // zeromq.js#411. No handler can prevent it, because `worker.terminate()` runs none.
    if (!isMainThread && !allowWorkerThread) {
      throw new Error(
        'zeromq.js aborts the whole process if a worker thread ends with an open client. Use a '
        + 'child process, or pass allowWorkerThread: true and close the client before the thread ends');
    }
    const isNative = endpoint => typeof endpoint === 'string' && /^tcp:\/\/.+:\d+$/.test(endpoint);
    if (!Array.isArray(endpoints) || endpoints.length === 0 || !endpoints.every(isNative)) {
      throw new TypeError("endpoints must be a list such as ['tcp://127.0.0.1:2382']");
    }
    if (endpoints.some(endpoint => endpoint.includes('@'))) {
      throw new TypeError("an endpoint can't contain a login; use the options user and password");
    }
    if (curve !== undefined) {
      keysOf('curve', curve, CURVE_KEYS);
      // With a missing key, libzmq might not encrypt. No message may show a secret.
      if (!CURVE_KEYS.every(name => typeof curve[name] === 'string' && curve[name].length === 40)) {
        throw new TypeError(`curve needs ${CURVE_KEYS.join(', ')}, each 40 characters of Z85`);
      }
    }
    if (typeof password !== 'string') throw new TypeError('password must be a string');
    if (password && !user) throw new TypeError('password has no effect without user');
    this.#timeout = asTimeout(timeout);
    this.#link = new Link([...endpoints], { user: asString('user', user), password }, curve);
  }

  async put(key, value, options = {}) {
    const put = { key, value, ...asOptions(options, 'lease') };
    return (await this.request('PUT', put)).header.revision;
  }

  async putBatch(pairs, options = {}) {
    return this.request('PUT_BATCH', { puts: asPuts(pairs), ...asOptions(options) });
  }

  async publish(pairs, options = {}) {
    const rest = asOptions(options, 'deletes', 'revision', 'guards', 'excluded', 'message');
    return this.request('PUBLISH', { puts: asPuts(pairs), ...rest });
  }

  async get(key, options = {}) {
    const range = { key, ...asOptions(options, 'revision', 'serializable', 'stamps') };
    return (await this.request('RANGE', range)).kvs[0];
  }

  async list(prefix, options = {}) {
    const rest = asOptions(options, 'revision', 'serializable', 'limit', 'keys_only', 'stamps');
    return this.request('RANGE', { ...prefixRange(prefix), ...rest });
  }

  async delete(key, options = {}) {
    const { prefix = false } = asOptions(options, 'prefix');
    if (typeof prefix !== 'boolean') throw wrongType('prefix', 'true or false', prefix);
    return (await this.request('DELETE_RANGE', prefix ? prefixRange(key) : { key })).deleted > 0n;
  }

  async request(name, message, timeout = this.#timeout) {
    if (!Object.hasOwn(KINDS, name)) {
      throw new TypeError(`${name} is not one of ${Object.keys(KINDS).join(', ')}`);
    }
    const body = encode(KINDS[name].request, message);
    const kind = name === 'TXN' && isReadOnly(message) ? { ...KINDS.TXN, write: false } : KINDS[name];
    const response = await new Promise((deliver, fail) => {
      this.#link.add({ kind, body, deliver, fail }, asTimeout(timeout));
    });
    return kind.response && decode(kind.response, response);
  }

  async watch(key, range_end = '', start_revision = 0n, options = {}) {
    const wanted = { key, range_end, start_revision, ...asOptions(options, 'prev_kv', 'stamps') };
    return Watch.open(this.#link, wanted, this.#timeout);
  }

  async mirror(prefix, options = {}) {
    asOptions(options);
    const forget = () => this.#mirrors.delete(mirror);
    const mirror = new Mirror(this, this.#link, prefix, this.#timeout, forget);
    this.#mirrors.add(mirror);
    return Mirror.open(mirror);
  }

  async lease(ttl, options = {}) {
    asOptions(options);
    const lease = await Lease.open(this, ttl);
    this.#leases.add(lease);
    lease.ended.then(() => this.#leases.delete(lease));
    return lease;
  }

  async close() {
    const { session } = this.#link;
    // A failure is harmless, because the cluster evicts unused sessions.
    if (session) await this.request('SESSION_CLOSE', { session }, CLOSE_MS).catch(() => {});
    this.#link.close();
    for (const mirror of this.#mirrors) mirror.close();
    const reason = new KvnodeError(Code.CANCELLED, 'the client was closed');
    for (const lease of this.#leases) Lease.stop(lease, reason);
  }
}
