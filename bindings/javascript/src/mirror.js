// A copy in memory of the keys with a prefix. client.d.ts documents its members.
//
// It keeps keys and values as latin1 strings, which have one character for each byte. A Map can
// compare those, a caller can't change them, and they don't keep a whole response in memory.

import { setTimeout as sleep } from 'node:timers/promises';
import { asBytes, asInteger, asOptions, asTimeout } from './arguments.js';
import { Code, KvnodeError, StoreReplacedError } from './errors.js';
import { prefixRange } from './messages.js';
import { Watch } from './watch.js';

const PAGE_KEYS = 1000;
const RELIST_MS = 100;
const REFUSAL_MS = 5000; // A refusal is retried too, because permissions may be restored.
// A member that lags reports an older revision, or none. So a waiting caller keeps asking.
const FIRST_PROGRESS_MS = 10, LAST_PROGRESS_MS = 1000;

const pack = bytes => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString('latin1');
const unpack = text => (text === undefined ? undefined : Buffer.from(text, 'latin1'));

const historyIsGone = error => (
  error instanceof StoreReplacedError || [Code.COMPACTED, Code.FUTURE_REV].includes(error.code));

export class Mirror {
  #client;
  #link;
  #timeout;
  #prefix;
  #range;
  #values = new Map();
  #revision = 0n;
  #watch = null;
  #created = null; // The watch's latest `created` response.
  #refusal = null;
  #readers = new Set(); // For each: its unread keys, and whether each existed at its last step.
  #waiters = new Set(); // Functions to call after each update.
  #closing = new AbortController();

  /** Lists the keys, and waits until the mirror follows their changes. */
  static async open(mirror) {
    try {
      mirror.#run(await mirror.#list());
      await mirror.#waitUntil(() => !mirror.stale || mirror.error, mirror.#timeout);
      if (mirror.error) throw mirror.error;
    } catch (error) {
      mirror.close();
      throw error;
    }
    return mirror;
  }

  constructor(client, link, prefix, timeout, onClose) {
    this.#client = client;
    this.#link = link;
    this.#timeout = timeout;
    this.#prefix = pack(asBytes('prefix', prefix));
    this.#range = prefixRange(unpack(this.#prefix)); // The caller may reuse its Buffer.
    this.#closing.signal.addEventListener('abort', onClose);
  }

  get revision() {
    return this.#revision;
  }

  get stale() {
    const created = this.#created;
    return this.#closed || !created?.connection.ready || this.#revision < created.header.revision;
  }

  get error() {
    return this.#refusal;
  }

  get(key) {
    const packed = pack(asBytes('key', key));
    if (!packed.startsWith(this.#prefix)) {
      throw new RangeError(`the key must start with the mirror's prefix "${unpack(this.#prefix)}"`);
    }
    return unpack(this.#values.get(packed));
  }

  snapshot() {
    return this.#read(this.#values.keys());
  }

  async* changes() {
    const unread = new Map(this.#values.keys().map(key => [key, false]));
    this.#readers.add(unread);
    try {
      do {
        const changes = this.#read(unread.keys());
        unread.clear();
        yield changes;
        while (unread.size === 0 && !this.#closed) {
          await this.#waitUntil(() => unread.size > 0 || this.#closed);
        }
      } while (unread.size > 0);
    } finally {
      this.#readers.delete(unread);
    }
  }

  async waitForRevision(revision, options = {}) {
    const wanted = asInteger('revision', revision, 'uint64');
    const { timeout = this.#timeout } = asOptions(options, 'timeout');
    let timer;
    const askAfter = ms => { // The revision may have changed only other keys.
      timer = setTimeout(() => {
        this.#requestProgress();
        askAfter(Math.min(2 * ms, LAST_PROGRESS_MS));
      }, ms);
    };
    const isReached = () => this.#revision >= wanted && (!this.stale || this.#closed);
    const reached = this.#waitUntil(isReached, asTimeout(timeout));
    askAfter(FIRST_PROGRESS_MS);
    await reached.finally(() => clearTimeout(timer));
  }

  close() {
    this.#closing.abort();
    this.#watch?.cancel();
    this.#wakeWaiters();
  }

  get #closed() {
    return this.#closing.signal.aborted;
  }

  #read(keys) {
    return [...keys].sort().map(key => ({ key: unpack(key), value: unpack(this.#values.get(key)) }));
  }

  // Tests the condition now, and after each update.
  async #waitUntil(condition, timeout) {
    const { promise, resolve, reject } = Promise.withResolvers();
    const waiter = () => {
      if (condition()) resolve();
      else if (this.#closed) reject(new KvnodeError(Code.CANCELLED, 'the mirror is closed'));
    };
    const expire = () => reject(
      new KvnodeError(Code.TIMEOUT, `the mirror is still at revision ${this.#revision}`));
    const timer = timeout && setTimeout(expire, timeout);
    this.#waiters.add(waiter);
    waiter();
    await promise.finally(() => {
      clearTimeout(timer);
      this.#waiters.delete(waiter);
    });
  }

  #wakeWaiters() {
    for (const waiter of this.#waiters) waiter();
  }

  #requestProgress() {
    if (this.#created?.connection.ready) Watch.requestProgress(this.#watch);
  }

  // Follows the store until the mirror is closed.
  async #run(listed) {
    const { signal } = this.#closing;
    while (!this.#closed) {
      try {
        await this.#follow(listed ?? await this.#list());
      } catch (error) {
        listed = this.#created = null;
        if (this.#closed) return;
        const isRefusal = !historyIsGone(error) && error.code !== Code.TIMEOUT;
        if (isRefusal) this.#refusal = error;
        this.#wakeWaiters();
        await sleep(isRefusal ? REFUSAL_MS : RELIST_MS, null, { signal }).catch(() => {});
      }
    }
  }

  // Replaces the contents, and returns the header with their revision.
  async #list() {
    let listing;
    while (!listing) {
      try {
        listing = await this.#readPages();
      } catch (error) {
        if (!historyIsGone(error)) throw error;
      }
    }
    const { stored, header } = listing;
    if (this.#closed) return header;
    for (const key of this.#values.keys()) {
      if (!stored.has(key)) this.#apply(key, undefined);
    }
    for (const [key, value] of stored) {
      if (this.#values.get(key) !== value) this.#apply(key, value);
    }
    this.#revision = header.revision;
    this.#wakeWaiters();
    return header;
  }

  // Reads all keys at the revision of the first page.
  async #readPages() {
    const request = { ...this.#range, limit: PAGE_KEYS };
    const stored = new Map();
    let header;
    for (;;) {
      const page = await this.#readPage(request);
      header ??= page.header;
      if (page.header.cluster_id !== header.cluster_id) throw new StoreReplacedError();
      for (const { key, value } of page.kvs) stored.set(pack(key), pack(value));
      if (!page.more) return { stored, header };
      request.key = Buffer.concat([page.kvs.at(-1).key, Buffer.of(0)]);
      request.revision = header.revision;
    }
  }

  // Lowers the request's limit until the values fit into a response.
  async #readPage(request) {
    for (;;) {
      try {
        return await this.#client.request('RANGE', request);
      } catch (error) {
        if (error.code !== Code.REQUEST_TOO_LARGE || request.limit === 1) throw error;
        request.limit = Math.floor(request.limit / 2);
      }
    }
  }

  // Applies the changes after a list, until the mirror is closed or the watch fails.
  async #follow(listed) {
    if (this.#closed) return;
    const wanted = { ...this.#range, start_revision: listed.revision + 1n };
    this.#watch = Watch.start(this.#link, wanted, this.#timeout, listed);
    for await (const response of Watch.responses(this.#watch)) {
      if (this.#closed) return;
      for (const { type, kv } of response.events) {
        this.#apply(pack(kv.key), type === 'PUT' ? pack(kv.value) : undefined);
      }
      this.#revision = response.upTo;
      if (response.created) {
        this.#created = response;
        this.#refusal = null;
        if (this.stale) this.#requestProgress(); // The response tells when it has caught up.
      }
      this.#wakeWaiters();
    }
  }

  // A value of undefined deletes the key.
  #apply(key, value) {
    for (const unread of this.#readers) {
      const known = unread.getOrInsert(key, this.#values.has(key));
      // Forgetting a key that came and went bounds the memory of a reader that has stopped.
      if (value === undefined && !known) unread.delete(key);
    }
    if (value === undefined) this.#values.delete(key);
    else this.#values.set(key, value);
  }
}
