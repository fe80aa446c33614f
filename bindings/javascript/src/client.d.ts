/// <reference types="node" />

// schemas.d.ts has the protobuf messages. tools/build_schemas.js generates it.
import type {
  BatchResponse, Data, Event, Integer, KeyValue, PublishRequest, RangeRequest, RangeResponse, Requests,
} from './schemas.js';

export type * from './schemas.js';

export type Pairs = Iterable<readonly [key: Data, value: Data]>;

export interface ClientOptions {
  /** Needed with `password` if authentication is on. */
  user?: string;
  password?: string;
  /** Milliseconds for which a request is retried. The default is 15,000. */
  timeout?: number;
  /** Encrypts the connections. Each key is 40 characters of Z85. */
  curve?: { curveServerKey: string; curvePublicKey: string; curveSecretKey: string };
  /**
   * Lets the client start in a worker thread. zeromq.js aborts the whole process if that thread
   * ends before the client is closed, so prefer a child process.
   */
  allowWorkerThread?: boolean;
}

/**
 * Keys and values are Buffers, or strings that are sent as UTF-8. Revisions and lease IDs are
 * BigInts. A wrong argument is rejected with a TypeError or a RangeError, and nothing is sent.
 * A request that fails is rejected with a KvnodeError.
 *
 * With the option `stamps`, each key has a `stamp`: the time, author and message of its revision.
 */
export class Client {
  /** `endpoints` are the members' native URLs, as in ['tcp://127.0.0.1:2382']. */
  constructor(endpoints: readonly string[], options?: ClientOptions);

  /** Writes a key. Returns the revision of the write. `lease` is a lease's ID. */
  put(key: Data, value: Data, options?: { lease?: Integer }): Promise<bigint>;

  /** Writes many keys in one request, each at its own revision. Check `refused` in the result. */
  putBatch(pairs: Pairs): Promise<BatchResponse>;

  /** Writes and deletes many keys at one revision, or none of them. See PUBLISH in protocol.md. */
  publish(pairs: Pairs, options?: Omit<PublishRequest, 'puts'>): Promise<BatchResponse>;

  /** Reads a key. A `serializable` read needs no quorum, and may be stale. */
  get(
    key: Data, options?: Pick<RangeRequest, 'revision' | 'serializable' | 'stamps'>,
  ): Promise<KeyValue | undefined>;

  /** Reads the keys with a prefix. An empty prefix selects all keys. */
  list(
    prefix: Data,
    options?: Pick<RangeRequest, 'revision' | 'serializable' | 'limit' | 'keys_only' | 'stamps'>,
  ): Promise<RangeResponse>;

  /**
   * Deletes a key, or with `prefix` all keys that start with it, at one revision. An empty prefix
   * selects all keys. Returns whether any key existed.
   */
  delete(key: Data, options?: { prefix?: boolean }): Promise<boolean>;

  /** Sends a request such as 'TXN', with the fields of its protobuf message. `timeout` is in ms. */
  request<Name extends keyof Requests>(
    name: Name, message: Requests[Name]['request'], timeout?: number,
  ): Promise<Requests[Name]['response']>;

  /**
   * Watches `key`, or the keys from `key` up to `range_end`. Returns when the watch exists.
   * A `start_revision` of 0 means from now on.
   */
  watch(
    key: Data, range_end?: Data, start_revision?: Integer,
    options?: { prev_kv?: boolean; stamps?: boolean },
  ): Promise<Watch>;

  /**
   * Lists the keys with a prefix, and returns once the mirror follows their changes. An empty
   * prefix selects all keys.
   */
  mirror(prefix: Data): Promise<Mirror>;

  /**
   * Grants a lease of `ttl` seconds, and keeps renewing it. Failover from a frozen member takes
   * 3 s, so choose 10 or more.
   */
  lease(ttl: Integer): Promise<Lease>;

  /**
   * Ends the session, all requests, watches and mirrors, and the renewals of leases. An open client
   * keeps the program running.
   */
  close(): Promise<void>;
}

/**
 * Read it with `for await`: each step has the events of whole revisions. After a KvnodeError with
 * the code COMPACTED or a StoreReplacedError, read the keys again and start a new watch.
 * A Mirror does that.
 */
export interface Watch extends AsyncIterable<Event[]> {
  /** Ends the watch and the loop that reads it. Leaving the loop does the same. */
  cancel(): void;
}

/**
 * A copy in memory of the keys with a prefix, which a watch keeps up to date. It shows only whole
 * revisions, and changes only while the program awaits. After a compaction or a restore, it lists
 * the keys again. Keys include the prefix, and reading sends no request.
 */
export interface Mirror {
  /** The revision that the mirror shows. */
  readonly revision: bigint;
  /**
   * Whether the mirror may be missing changes, because no member serves it or it is still catching
   * up. It takes about 3 s to notice a member that has frozen.
   */
  readonly stale: boolean;
  /** The refusal that keeps it stale, such as PERMISSION_DENIED. It tries again every 5 s. */
  readonly error: Error | null;
  /** Returns a key's value. A key without the prefix throws a RangeError. */
  get(key: Data): Buffer | undefined;
  /** Returns a copy of all keys and values, sorted by key. */
  snapshot(): { key: Buffer; value: Buffer }[];
  /**
   * First yields all keys, and then the keys that have changed since the previous step. A deleted
   * key has no value. Each step is sorted by key, and ends at a whole revision. A slow reader gets
   * only the newest state of each key. The loop ends when the mirror or the client is closed.
   */
  changes(): AsyncIterable<{ key: Buffer; value: Buffer | undefined }[]>;
  /**
   * Returns once the mirror has all changes up to a revision, such as that of the caller's own
   * write. It is rejected with TIMEOUT after `timeout` ms, which is the client's by default, and
   * with CANCELLED after a `close`. While the mirror is stale it always waits, because a restored
   * store uses its revisions again.
   */
  waitForRevision(revision: Integer, options?: { timeout?: number }): Promise<void>;
  /** Stops the updates. The mirror keeps its contents, and is stale. */
  close(): void;
}

export interface Lease {
  readonly id: bigint;
  /** Whether the lease is certain to exist now. */
  readonly alive: boolean;
  /**
   * Resolves as soon as the lease is no longer certain to exist, and the renewals stop. The code is
   * LEASE_NOT_FOUND, TIMEOUT if it was not renewed in time, or CANCELLED after a `close`.
   */
  readonly ended: Promise<KvnodeError>;
  /** Revokes the lease, which deletes its keys. If that fails, the lease expires by itself. */
  close(): Promise<void>;
}

/** Returns the `range_end` that selects every key with the prefix. */
export function prefixEnd(prefix: Data): Buffer;

/** The codes of a KvnodeError. docs/reference/protocol.md explains them. */
export const Code: Readonly<Record<import('./schemas.js').CodeName, number>>;

/**
 * A request failed. A write was not executed, unless `code` is APPLIED (it was) or OUTCOME_UNKNOWN
 * (it may have been).
 */
export class KvnodeError extends Error {
  constructor(code: number, detail?: string);
  code: number;
  /** With APPLIED: the write's revision. */
  revision?: bigint;
  /** With APPLIED: whether the conditions of a transaction held. */
  succeeded?: boolean;
}

/** Ends a watch when the endpoints serve another cluster, or an older state. */
export class StoreReplacedError extends Error {}
