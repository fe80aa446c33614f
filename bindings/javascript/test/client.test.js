// These tests cover what `kvnode conformance` does not. They write to the empty cluster in
// KVNODE_TEST_ENDPOINT. KVNODE_TEST_CURVE is the option `curve` as JSON, if it needs keys.

import assert from 'node:assert/strict';
import test from 'node:test';
import { Client, Code } from 'kvnode';

const endpoint = process.env.KVNODE_TEST_ENDPOINT;
const curve = JSON.parse(process.env.KVNODE_TEST_CURVE ?? '{}');

function testClient(name, run) {
  test(name, { skip: !endpoint }, async () => {
    const client = new Client([endpoint], { curve, timeout: 60_000 });
    await run(client, name).finally(() => client.close());
  });
}

testClient('other requests', async (client, key) => {
  const { ID } = await client.request('LEASE_GRANT', { TTL: 600 });
  assert.equal((await client.request('LEASE_KEEP_ALIVE', { ID })).TTL, 600n);
  const { header: { revision } } = await client.request('TXN', {
    compare: [{ key, target: 'VERSION', result: 'EQUAL', version: 0 }],
    success: [{ request_put: { key, value: 'ä', lease: ID } }],
  });
  const { value, lease } = await client.get(key);
  assert.deepEqual([value.toString(), lease], ['ä', ID]);
  assert.equal(await client.delete(key), true);
  await client.request('LEASE_REVOKE', { ID });
  await assert.rejects(client.put(key, '', { lease }), { code: Code.LEASE_NOT_FOUND });
  await client.request('COMPACT', { revision: revision + 1n });
  await assert.rejects(client.request('RANGE', { key, revision }), { code: Code.COMPACTED });
});

testClient('publish', async (client, key) => {
  const value = Buffer.alloc(1 << 20, 'v');
  const done = await client.request('PUBLISH', { puts: [{ key, value }, { key: 'second', value }] });
  assert.equal(done.first_revision, done.last_revision);
  assert.deepEqual((await client.get(key)).value, value);
});

testClient('wrong arguments', async (client, key) => {
  await assert.rejects(client.put(key, 8080), TypeError);
  await assert.rejects(client.request('RANGE', { key, rangeEnd: 'z' }), TypeError);
  await assert.rejects(client.request('TXN', { compare: [{ key, result: 'BIGGER' }] }), TypeError);
  await assert.rejects(client.put(key, '', { lease: { ID: 7n } }));
  await assert.rejects(client.put(key, Buffer.alloc(70 << 20)), { code: Code.REQUEST_TOO_LARGE });
  assert.equal(await client.get(key), undefined);
});

testClient('many requests and watches at once', async (client, key) => {
  const watches = await Promise.all(Array.from({ length: 900 }, () => client.watch('idle')));
  for (const watch of watches) watch.cancel();
  await Promise.all(Array.from({ length: 6000 }, () => client.put(key, '')));
  assert.equal((await client.get(key)).version, 6000n);
});

testClient('close ends a watch', async (client, key) => {
  const watch = await client.watch(key);
  await client.close();
  await assert.rejects(watch[Symbol.asyncIterator]().next(), { code: Code.CANCELLED });
});

test('timeout', async () => {
  const client = new Client(['tcp://127.0.0.1:1'], { timeout: 300 });
  await assert.rejects(client.put('k', 'v'), { code: Code.TIMEOUT });
  await client.close();
});
