// The JavaScript program of rows.py. LIBRARY is the path of a module.

import assert from 'node:assert';

const [library, url, operation, key, expected, tasks, seconds] = process.argv.slice(2);
const VALUE = Buffer.alloc(256, 'v');
const { Client, default: peer } = await import(library);
const client = Client ? new Client([url], { timeout: 60_000 }) : new peer.Etcd3({
  hosts: url, grpcOptions: { 'grpc.max_receive_message_length': -1 },
});
const steps = Client ? {
  put: () => client.put(key, VALUE),
  get: async () => assert(await client.get(key)),
  list: async () => assert.equal((await client.list(key)).kvs.length, expected),
} : {
  put: () => client.put(key).value(VALUE).exec(),
  get: async () => assert(await client.get(key).buffer()),
  list: async () => assert.equal((await client.getAll().prefix(key).exec()).kvs.length, expected),
};

await steps[operation]();
const started = performance.now(), before = process.cpuUsage();
let done = 0;
await Promise.all(Array.from({ length: tasks }, async () => {
  do {
    await steps[operation]();
    done += 1;
  } while (performance.now() < started + 1000 * seconds);
}));
const { user, system } = process.cpuUsage(before);
console.log(`${done} ${(performance.now() - started) / 1000} ${(user + system) / 1e6}`);
await client.close();
