// The JavaScript program of programs.py, for kvnode only. The binding's path precedes the job.

import assert from 'node:assert';
import { setTimeout as sleep } from 'node:timers/promises';

const { Client } = await import(process.argv[2]);
const job = JSON.parse(process.argv[3]);
const keys = Array.from({ length: job.keys }, (_, n) => `key/${n}`);
const value = Buffer.alloc(job.value_bytes);
const options = { serializable: job.operation === 'serializable get' };
let started = 0, done = 0, isRunning = true;

async function repeat(client) {
  while (isRunning) {
    const key = keys[started++ % keys.length];
    if (job.operation === 'put') await client.put(key, value);
    else assert.equal((await client.get(key, options)).value.length, value.length);
    done += 1;
  }
}

const clients = Array.from({ length: job.connections }, (_, n) => (
  new Client([job.urls[n % job.urls.length]], { timeout: 60_000 })));
const tasks = clients.flatMap(client => Array.from({ length: job.tasks }, () => repeat(client)));
for (const seconds of [job.warm_up_seconds, job.seconds]) {
  await sleep(1000 * seconds);
  const { user, system } = process.cpuUsage();
  console.log(`${done} ${performance.now() / 1000} ${(user + system) / 1e6}`);
}
isRunning = false;
await Promise.all(tasks);
await Promise.all(clients.map(client => client.close()));
