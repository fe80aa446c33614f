// Goes through each address of each endpoint in turn. One name may stand for several members, and
// libzmq would try only the first.

import dns from 'node:dns/promises';

export class Addresses {
  endpoint; // The one that was looked up last.
  #endpoints;
  #position = 0;
  #untried = [];

  constructor(endpoints) {
    this.#endpoints = endpoints;
  }

  /** Returns the tcp:// URL to try. */
  async next() {
    if (this.#untried.length === 0) {
      this.endpoint = this.#endpoints[this.#position++ % this.#endpoints.length];
      const [, host, port] = this.endpoint.match(/^tcp:\/\/\[?(.+?)\]?:(\d+)$/);
      // A URL escapes the percent sign before the zone of an IPv6 address: [fe80::1%25eth0].
      this.#untried = (await dns.lookup(host.replace(/%25(?=.)/, '%'), { all: true })).map(
        ({ address, family }) => `tcp://${family === 6 ? `[${address}]` : address}:${port}`);
    }
    return this.#untried.shift();
  }
}
