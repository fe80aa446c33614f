// Lets `kvnode conformance` drive this binding. See docs/reference/adapter.md.

import { createInterface } from 'node:readline';
import { Client, prefixEnd } from 'kvnode';

const PARTS = [
  'login', 'put_batch', 'range', 'txn', 'lease', 'watch', 'mirror', 'deadline', 'curve',
];

const bytes = text => Buffer.from(text, 'base64');
const base64 = data => data.toString('base64');
const reply = (id, fields) => console.log(JSON.stringify({ id, ...fields }));

let client;
const watches = new Map(), leases = new Map(), mirrors = new Map();

// Only `request` takes a timeout. The other methods call it before they first wait.
let timeout;
class TimedClient extends Client {
  request(name, message, ms = timeout) {
    return super.request(name, message, ms);
  }
}

const operations = {
  async connect({ endpoints, user, password }) {
    client = new TimedClient(endpoints, { user, password, timeout: 3_600_000 });
    return { parts: PARTS };
  },
  async put({ key, value, lease, prev_kv }) {
    const put = { key: bytes(key), value: bytes(value), lease, prev_kv };
    return { revision: Number((await client.request('PUT', put)).header.revision) };
  },
  async get({ key }) {
    const kv = await client.get(bytes(key));
    return { value: kv ? base64(kv.value) : null };
  },
  async put_batch({ puts }) {
    const { refused } = await client.putBatch(puts.map(put => [bytes(put.key), bytes(put.value)]));
    return { refused };
  },
  async range({ prefix, serializable }) {
    const { kvs } = await client.list(bytes(prefix), { serializable, keys_only: true });
    return { keys: kvs.map(kv => base64(kv.key)) };
  },
  async txn({ key, version, value, branch }) {
    const { succeeded, header } = await client.request('TXN', {
      compare: [{ key: bytes(key), target: 'VERSION', result: 'EQUAL', version }],
      [branch]: [{ request_put: { key: bytes(key), value: bytes(value) } }],
    });
    return { succeeded, revision: Number(header.revision) };
  },
  async lease({ id, ttl }) {
    leases.set(id, await client.lease(ttl));
    reply(id, { granted: true });
    await leases.get(id).ended;
    return { lost: true };
  },
  revoke: ({ lease }) => leases.get(lease).close(),
  async watch({ id, prefix, start_revision }) {
    const key = bytes(prefix);
    watches.set(id, await client.watch(key, prefixEnd(key), start_revision, { prev_kv: true }));
    reply(id, { created: true });
    for await (const events of watches.get(id)) {
      for (const { type, kv } of events) {
        const revision = Number(kv.mod_revision);
        reply(id, { type, revision, key: base64(kv.key), value: base64(kv.value) });
      }
    }
  },
  async cancel({ watch }) {
    watches.get(watch).cancel();
  },
  async mirror({ id, prefix }) {
    mirrors.set(id, await client.mirror(bytes(prefix)));
  },
  async view({ mirror: id, revision }) {
    const mirror = mirrors.get(id);
    if (revision) await mirror.waitForRevision(revision);
    const kvs = mirror.snapshot().map(kv => ({ key: base64(kv.key), value: base64(kv.value) }));
    return { kvs, revision: Number(mirror.revision), stale: mirror.stale };
  },
  async curve({ endpoints, server_key, public_key, secret_key, key }) {
    const curve = {
      curveServerKey: server_key, curvePublicKey: public_key, curveSecretKey: secret_key,
    };
    await new Client(endpoints, { curve, timeout: 3_600_000 }).get(bytes(key));
  },
  close: () => client.close(),
};

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  timeout = command.timeout_ms;
  operations[command.op](command).then(
    fields => reply(command.id, fields),
    ({ message, code, revision, succeeded }) => reply(
      command.id, { error: message, code, succeeded, revision: revision && Number(revision) }),
  );
  timeout = undefined;
}
process.exit();
