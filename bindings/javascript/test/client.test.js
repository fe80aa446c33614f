// These tests cover what `kvnode conformance` does not. They write to the empty cluster in
// KVNODE_TEST_ENDPOINT. KVNODE_TEST_CURVE is the option `curve` as JSON, if it needs keys.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import test from 'node:test';
import { Worker } from 'node:worker_threads';
import protobuf from 'protobufjs';
import { Client, Code } from 'kvnode';
import { StoreReplacedError } from '../src/errors.js';
import { WATCH, encode } from '../src/messages.js';
import { converterOf } from '../src/plain_objects.js';
import { Watch } from '../src/watch.js';

const endpoint = process.env.KVNODE_TEST_ENDPOINT;
const curve = process.env.KVNODE_TEST_CURVE && JSON.parse(process.env.KVNODE_TEST_CURVE);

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

testClient('a sort without an order', async (client, key) => {
  await client.putBatch([...'cdba'].map(name => [`${key}/${name}`, name]));
  const oldest = { key: `${key}/`, range_end: `${key}0`, sort_target: 'MOD', limit: 1 };
  assert.equal(`${(await client.request('RANGE', oldest)).kvs[0].value}`, 'c');
  const { responses } = await client.request('TXN', { success: [{ request_range: oldest }] });
  assert.equal(`${responses[0].response_range.kvs[0].value}`, 'c');
});

test('a worker thread must opt in', { skip: !endpoint }, async () => {
  const script = `import(${JSON.stringify(import.meta.resolve('kvnode'))}).then(async kvnode => {
    const client = new kvnode.Client(...require('node:worker_threads').workerData);
    await client.get('a');
    await client.close();
  })`;
  const run = options => once(
    new Worker(script, { eval: true, workerData: [[endpoint], { curve, ...options }] }), 'exit');
  await assert.rejects(run({}), /Use a child process/);
  assert.deepEqual(await run({ allowWorkerThread: true }), [0]);
});

testClient('delete a prefix', async (client, key) => {
  await client.putBatch(['', '/a', '/b', '0'].map(name => [key + name, '']));
  assert.equal(await client.delete(`${key}/`, { prefix: false }), false);
  assert.equal(await client.delete(`${key}/`, { prefix: true }), true);
  assert.deepEqual((await client.list(key)).kvs.map(kv => `${kv.key}`), [key, `${key}0`]);
});

testClient('a future revision', async (client, key) => {
  await assert.rejects(client.get(key, { revision: 1n << 60n }), { message: /^FUTURE_REV: / });
});

testClient('publish', async (client, key) => {
  const value = Buffer.alloc(1 << 20, 'v');
  const pairs = Array.from({ length: 20 }, (_, i) => [key + i, value]); // More than a batch may have.
  const { first_revision, last_revision: revision } = await client.publish(new Map(pairs));
  assert.equal(first_revision, revision);
  assert.deepEqual((await client.get(`${key}19`)).value, value);
  await client.put(key, '');
  await assert.rejects(client.publish([], { deletes: [key], revision }), { code: Code.CONFLICT });
});

testClient('stamps', async (client, key) => {
  const [a, b, c] = ['a', 'b', 'c'].map(name => key + name);
  await client.publish([[a, ''], [c, '']], { message: 'one' });
  await client.publish([[b, '']], { message: 'two' });
  const success = [{ request_range: { key, range_end: `${key}z`, stamps: true } }];
  const { responses } = await client.request('TXN', { success: [{ request_txn: { success } }] });
  const nested = responses[0].response_txn.responses[0].response_range;
  for (const { kvs } of [await client.list(key, { stamps: true }), nested]) {
    assert.deepEqual(kvs.map(kv => kv.stamp.message), ['one', 'two', 'one']);
  }
  const watch = await client.watch(key, `${key}z`, 0n, { prev_kv: true, stamps: true });
  await client.publish([], { deletes: [a, b, c], message: 'gone' });
  const { value: [, , { kv, prev_kv }] } = await watch[Symbol.asyncIterator]().next();
  assert.deepEqual([kv.stamp.message, prev_kv.stamp.message], ['gone', 'one']);
});

testClient('wrong arguments', async (client, key) => {
  const txn = compare => client.request('TXN', { compare: [{ key, ...compare }] });
  const calls = [
    ...[8080, ['a', 'b'], [1], {}, null, undefined, new Uint16Array(1), '\ud800'].map(
      value => () => client.put(key, value)),
    ...[{ ID: 7n }, '7', 1.5, 2 ** 60, true, null].map(lease => () => client.put(key, '', { lease })),
    ...[{ ttl: 5 }, 5, 'lease', null, new Map()].map(options => () => client.put(key, '', options)),
    ...['ab', ['ab'], [[key]], [[key, '', '']], { key }].map(pairs => () => client.putBatch(pairs)),
    ...[{ result: 'BIGGER' }, { result: 'toString' }, { version: 1, value: '' }].map(
      compare => () => txn({ target: 'VERSION', version: 1, ...compare })),
    ...[{}, { value: 'v' }, { mod_revision: 5 }, { target: 'MOD' }, { target: 'MOD', version: 5 }].map(
      compare => () => txn(compare)),
    () => client.request('TXN', { failure: [{ request_txn: { compare: [{ key, value: 'v' }] } }] }),
    () => client.get(key, { serializable: 'false' }),
    () => client.delete(key, { prefix: 'false' }),
    () => client.list(['a']),
    () => client.publish([], { deletes: key }),
    () => client.watch(key, { prefix: true }),
    () => client.lease('10'),
    () => client.request('RANGE', { key, rangeEnd: 'z' }),
    () => client.request('RANGE', { key }, 'soon'),
    () => client.request('constructor', {}),
    async () => new Client([endpoint], { passwort: 'x' }),
    async () => new Client([endpoint], { password: 'x' }),
    async () => new Client(['tcp://ann:x@127.0.0.1:1']),
    async () => new Client([endpoint], { timeout: '5s' }),
    async () => new Client([endpoint], { curve: { curveSecretKey: 'k'.repeat(40) } }),
  ];
  for (const [i, call] of calls.entries()) await assert.rejects(call, TypeError, `call ${i}`);
  await assert.rejects(client.put(key, '', { lease: 2n ** 64n }), RangeError);
  await assert.rejects(client.put(key, Buffer.alloc(70 << 20)), { code: Code.REQUEST_TOO_LARGE });
  assert.equal(await client.get(key), undefined);
});

testClient('close ends a lease', async client => {
  const lease = await client.lease(600);
  assert.equal(lease.alive, true);
  await client.close();
  assert.deepEqual([(await lease.ended).code, lease.alive], [Code.CANCELLED, false]);
});

test('the types declare every method', () => {
  const declared = readFileSync(new URL('../src/client.d.ts', import.meta.url), 'utf8');
  const [body] = declared.match(/^export class Client .*?^}/ms);
  const methods = Array.from(body.matchAll(/^ {2}(\w+)[(<]/gm), match => match[1]);
  assert.deepEqual(methods.sort(), Object.getOwnPropertyNames(Client.prototype).sort());
});

test('each message becomes the object that protobufjs would make', () => {
  const schemas = protobuf.Root.fromJSON(
    JSON.parse(readFileSync(new URL('../src/schemas.json', import.meta.url)))).resolveAll();
  const typesIn = space => space.nestedArray.flatMap(one => (
    [...(one instanceof protobuf.Type ? [one] : []), ...(one.nestedArray ? typesIn(one) : [])]));
  const samples = { bytes: Buffer.from('b'), string: 's', bool: true, int64: -3n << 40n, uint64: 3n << 62n };
  const filled = (type, depth) => Object.fromEntries(type.fieldsArray.map(field => {
    const inner = field.resolvedType;
    let value = samples[field.type] ?? 1;
    if (inner instanceof protobuf.Type) value = depth > 0 ? filled(inner, depth - 1) : {};
    return [field.name, field.repeated ? [value, value] : value];
  }));
  const types = typesIn(schemas);
  assert.ok(types.length > 100);
  for (const type of types) {
    for (const fields of [{}, filled(type, 0), filled(type, 3)]) {
      const message = type.decode(type.encode(type.fromObject(fields)).finish());
      const wanted = type.toObject(message, { longs: BigInt, enums: String, defaults: true });
      assert.deepEqual(converterOf(type)(message), wanted, type.name);
    }
  }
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

test('a resumed watch holds its events until it knows that the store is the same', async () => {
  // The watch has seen revision 9, and resumes on a member that reports 5.
  async function nextEvents(storeRevision) {
    const requests = [];
    const link = { add: request => requests.push(request), taken() {}, forget() {} };
    const respond = response => requests[0].deliver(encode(WATCH.response, response));
    const opening = Watch.open(link, { key: 'k', range_end: '', start_revision: 0 });
    respond({ header: { revision: 9 }, created: true });
    const next = (await opening)[Symbol.asyncIterator]().next();
    respond({ header: { revision: 5 }, created: true });
    respond({ header: { revision: 10 }, events: [{ kv: { key: 'k', mod_revision: 10 } }] });
    requests[1].deliver(encode('RangeResponse', { header: { revision: storeRevision } }));
    return (await next).value;
  }
  assert.equal((await nextEvents(10))[0].kv.mod_revision, 10n);
  await assert.rejects(nextEvents(6), StoreReplacedError);
});

test('timeout', async () => {
  const client = new Client(['tcp://127.0.0.1:1'], { timeout: 300 });
  await assert.rejects(client.put('k', 'v'), { code: Code.TIMEOUT });
  await client.close();
});

const shown = changes => changes.map(({ key, value }) => `${key}=${value}`);

testClient('a slow reader gets the newest states', async client => {
  await client.publish([['slow/b', '1'], ['slow/a', '']]);
  const mirror = await client.mirror('slow/');
  const changes = mirror.changes();
  assert.deepEqual(shown((await changes.next()).value), ['slow/a=', 'slow/b=1']);
  await client.publish([['slow/a', '2'], ['slow/b', '2'], ['slow/brief', '2']]);
  const { header } = await client.publish([['slow/a', '3']], { deletes: ['slow/b', 'slow/brief'] });
  await mirror.waitForRevision(header.revision);
  assert.deepEqual(shown((await changes.next()).value), ['slow/a=3', 'slow/b=undefined']);
  const last = changes.next();
  await client.close();
  assert.equal((await last).done, true);
  assert.deepEqual([mirror.stale, shown(mirror.snapshot())], [true, ['slow/a=3']]);
});

testClient('a mirror is read by whole keys, and returns copies', async client => {
  const mirror = await client.mirror('größe/');
  await mirror.waitForRevision(await client.put('größe/ä', 'ö'));
  mirror.get(new TextEncoder().encode('größe/ä')).fill(0);
  assert.equal(`${mirror.get('größe/ä')}`, 'ö');
  assert.equal(mirror.get('größe/b'), undefined);
  assert.throws(() => mirror.get('ä'), { name: 'RangeError', message: /größe\// });
  await assert.rejects(client.mirror(7), TypeError);
  assert.equal(`${(await client.mirror('')).get('größe/ä')}`, 'ö');
});

testClient('a wait ends with its timeout or the mirror', async client => {
  const mirror = await client.mirror('wait/');
  const revision = await client.put('elsewhere', '');
  await mirror.waitForRevision(revision);
  assert.equal(mirror.stale, false);
  const future = revision + 1_000_000n;
  await assert.rejects(mirror.waitForRevision(future, { timeout: 50 }), { code: Code.TIMEOUT });
  await assert.rejects(mirror.waitForRevision(-1), RangeError);
  const waiting = mirror.waitForRevision(future);
  mirror.close();
  await assert.rejects(waiting, { code: Code.CANCELLED });
  await mirror.waitForRevision(revision);
});
