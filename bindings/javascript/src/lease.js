import { TIMER_MS_MAX } from './arguments.js';
import { Code, KvnodeError } from './errors.js';

const RENEWALS_PER_TTL = 3;
const PAUSE_MS = 500; // After a refused renewal.

/** A lease that renews itself until it ends. client.d.ts documents its members. */
export class Lease {
  id;
  ended;
  #client;
  #resolveEnded;
  #timer;
  #renewAt = 0;
  #aliveUntil = 0; // It counts from the request, because the response may have been delayed.
  #stopped = false;

  static async open(client, ttl) {
    const sent = performance.now();
    const { ID, TTL } = await client.request('LEASE_GRANT', { TTL: ttl });
    const lease = new Lease(client, ID);
    lease.#renewed(sent, TTL);
    // After a slow grant, little may be left of the TTL.
    if (performance.now() > lease.#renewAt) await lease.#renew();
    lease.#wait(lease.#renewAt);
    return lease;
  }

  /** Stops the renewals, and resolves `ended` with the reason. */
  static stop(lease, reason) {
    lease.#stopped = true;
    clearTimeout(lease.#timer);
    lease.#resolveEnded(reason);
  }

  constructor(client, id) {
    this.#client = client;
    this.id = id;
    this.ended = new Promise(resolve => { this.#resolveEnded = resolve; });
  }

  get alive() {
    return !this.#stopped && performance.now() < this.#aliveUntil;
  }

  async close() {
    Lease.stop(this, new KvnodeError(Code.CANCELLED, 'the lease was closed'));
    try {
      await this.#client.request('LEASE_REVOKE', { ID: this.id });
    } catch (error) {
      if (error.code !== Code.LEASE_NOT_FOUND) throw error;
    }
  }

  #renewed(sent, ttl) {
    const ms = Math.min(Number(ttl) * 1000, TIMER_MS_MAX);
    this.#renewAt = sent + ms / RENEWALS_PER_TTL;
    this.#aliveUntil = sent + ms;
  }

  async #renew(timeout) {
    const sent = performance.now();
    const { TTL } = await this.#client.request('LEASE_KEEP_ALIVE', { ID: this.id }, timeout);
    if (TTL <= 0n) throw new KvnodeError(Code.LEASE_NOT_FOUND, 'the lease was revoked or expired');
    this.#renewed(sent, TTL);
  }

  #wait(until) {
    const ms = Math.max(0, Math.min(until, this.#aliveUntil) - performance.now());
    if (!this.#stopped) this.#timer = setTimeout(() => this.#onTimer(), ms);
  }

  async #onTimer() {
    const left = this.#aliveUntil - performance.now();
    if (left <= 0) {
      const detail = 'the lease was not renewed in time, and may have expired';
      return Lease.stop(this, new KvnodeError(Code.TIMEOUT, detail));
    }
    try {
      await this.#renew(left);
      this.#wait(this.#renewAt);
    } catch (error) {
      if (error.code === Code.LEASE_NOT_FOUND) Lease.stop(this, error);
      else this.#wait(performance.now() + PAUSE_MS);
    }
  }
}
