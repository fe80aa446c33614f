import { TIMER_MS_MAX, asBytes, asInteger } from './arguments.js';
import { Code, KvnodeError, StoreReplacedError } from './errors.js';
import { KINDS, WATCH, decode, encode } from './messages.js';

const WINDOW_BYTES = 1 << 20; // Bytes of events that are buffered for a slow reader.

// How a `cancel_reason` ends, and its code.
const REASONS = [
  ['required revision has been compacted', Code.COMPACTED],
  ['too many requests', Code.TOO_MANY_REQUESTS],
  ['corrupt cluster', Code.CORRUPT],
  ['revision of auth store is old', Code.AUTH_OLD_REVISION],
  ['permission denied', Code.PERMISSION_DENIED],
  ['user name is empty', Code.USER_EMPTY],
  ['invalid auth token', Code.INVALID_AUTH_TOKEN],
];
const codeOf = reason => REASONS.find(([end]) => reason.endsWith(end))?.[1] ?? Code.CANCELLED;

/** The changes of some keys. client.d.ts documents its members. */
export class Watch {
  #link;
  #stream; // The link sends its body again on each new connection.
  #wanted; // A WatchCreateRequest that starts at the next unseen revision.
  #cluster = 0n; // The cluster's ID, once a member has responded.
  #seen = 0n; // The highest revision that the store is known to have had.
  #unread = [];
  #checks = 0; // Reads that will tell whether the store was replaced.
  #held = []; // Responses that wait for those, because they may belong to another history.
  #cancelled = false;
  #failure = null;
  #wake = () => {};

  static async open(link, wanted, timeout) {
    const watch = Watch.start(link, wanted, timeout);
    await watch.#read(); // The first response only says that the watch exists.
    return watch;
  }

  /** `readHeader` is the header of the read that the watch continues, if there is one. */
  static start(link, wanted, timeout, readHeader) {
    const watch = new Watch(link, wanted);
    watch.#cluster = readHeader?.cluster_id ?? 0n;
    watch.#seen = readHeader?.revision ?? 0n;
    link.add(watch.#stream, timeout);
    return watch;
  }

  /**
   * Yields all responses, including `created` and progress. Each has its `connection`, and the
   * revision `upTo` which all events have been yielded.
   */
  static async* responses(watch) {
    try {
      while (!watch.#cancelled) {
        const response = await watch.#read();
        if (response) yield response;
      }
    } finally {
      watch.cancel();
    }
  }

  /** Asks the member up to which revision it has sent the events. */
  static requestProgress(watch) {
    watch.#link.continueStream(watch.#stream, encode(WATCH.request, { progress_request: {} }));
  }

  constructor(link, wanted) {
    this.#link = link;
    this.#wanted = { ...wanted, progress_notify: true };
    // The caller may reuse its Buffers.
    for (const name of ['key', 'range_end']) {
      this.#wanted[name] = Buffer.from(asBytes(name, wanted[name]));
    }
    this.#stream = {
      kind: WATCH,
      window: WINDOW_BYTES,
      deliver: bytes => this.#deliver(decode(WATCH.response, bytes), bytes.length),
      fail: error => this.#fail(error),
    };
    this.#resumeAt(asInteger('start_revision', wanted.start_revision, 'int64'));
  }

  cancel() {
    this.#cancelled = true;
    this.#link.forget(this.#stream);
    this.#wake();
  }

  async* [Symbol.asyncIterator]() {
    for await (const { events } of Watch.responses(this)) {
      if (events.length > 0) yield events;
    }
  }

  // Returns null once the watch is cancelled.
  async #read() {
    while (this.#unread.length === 0) {
      if (this.#cancelled) return null;
      if (this.#failure) throw this.#failure;
      await new Promise(resolve => { this.#wake = resolve; });
    }
    const response = this.#unread.shift();
    const { bytes, connection } = response;
    if (connection === this.#stream.connection) this.#link.taken(this.#stream, bytes);
    return response;
  }

  #resumeAt(revision) {
    this.#wanted.start_revision = revision;
    this.#stream.body = encode(WATCH.request, { create_request: this.#wanted });
  }

  #deliver({ header, events, created, canceled, cancel_reason, compact_revision }, bytes) {
    if (compact_revision) {
      const detail = `the oldest revision is ${compact_revision}`;
      return this.#fail(new KvnodeError(Code.COMPACTED, detail));
    }
    if (canceled) return this.#link.refused(this.#stream, codeOf(cancel_reason), cancel_reason);
    if (created) this.#checkStore(header);
    if (this.#failure) return;
    if (header.revision > this.#seen) this.#seen = header.revision;
    const start = this.#wanted.start_revision;
    if (events.length > 0) this.#resumeAt(events.at(-1).kv.mod_revision + 1n);
    // A watch of past revisions gets `created` before its old events, so it must not skip ahead.
    else if (created ? !start : header.revision >= start) this.#resumeAt(header.revision + 1n);
    const upTo = this.#wanted.start_revision - 1n;
    this.#held.push({ header, events, created, upTo, bytes, connection: this.#stream.connection });
    this.#release();
  }

  #release() {
    if (this.#checks > 0 || this.#failure) return;
    for (const response of this.#held.splice(0)) this.#unread.push(response);
    this.#wake();
  }

  // Fails the watch if the member has another history than the watch has seen.
  #checkStore({ cluster_id, revision }) {
    const seen = this.#seen;
    const replaced = why => this.#fail(new StoreReplacedError(`the store was replaced: ${why}`));
    if (cluster_id !== (this.#cluster ||= cluster_id)) return replaced('its cluster ID has changed');
    if (revision >= seen) return;
    // The member may just lag. A linearizable read returns the store's revision.
    const key = this.#wanted.key.length > 0 ? this.#wanted.key : '\0'; // A read needs a key.
    this.#checks += 1;
    this.#link.add({
      kind: KINDS.RANGE,
      body: encode('RangeRequest', { key, count_only: true }),
      deliver: bytes => {
        if (decode('RangeResponse', bytes).header.revision < seen) replaced('its revision went back');
        this.#checks -= 1;
        this.#release();
      },
      fail: error => this.#fail(error),
    }, TIMER_MS_MAX); // A watch outlasts any outage, and so does this check.
  }

  #fail(error) {
    this.#failure = error;
    this.#link.forget(this.#stream);
    this.#wake();
  }
}
