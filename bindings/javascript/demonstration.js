// Writes each number to its own key until Ctrl-C, and watches these keys. Then it checks that every
// number was written once and seen once. That holds even if you kill members while it runs.
//
//     node demonstration.js tcp://127.0.0.1:2382 tcp://127.0.0.1:12382 tcp://127.0.0.1:22382

import { Client, prefixEnd } from 'kvnode';

const client = new Client(process.argv.slice(2), { timeout: 60_000 });
let stopped = false;
process.once('SIGINT', () => { stopped = true; });

const first = `numbers-${Date.now()}/`;

let written = 0;
async function write() {
  while (!stopped) {
    const number = ++written;
    await client.put(first + number, String(number));
    if (number % 500 === 0) console.log(`${number} numbers`);
  }
}

const seen = [];
async function read(watch) {
  for await (const events of watch) {
    for (const event of events) seen.push(event.kv.key.toString());
    if (seen.at(-1) === `${first}last`) return;
  }
}

const reading = read(await client.watch(first, prefixEnd(first)));
await Promise.all(Array.from({ length: 20 }, write));
await client.put(`${first}last`, '');
await reading;

const { kvs } = await client.list(first);
await client.close();

const different = new Set(seen).size;
const faults = {
  'writes lost': written + 1 - kvs.length,
  'writes repeated': kvs.filter(kv => kv.version !== 1n).length,
  'events lost': written + 1 - different,
  'events repeated': seen.length - different,
};
console.log(`${written} numbers in all`, faults);
process.exitCode = Object.values(faults).some(count => count !== 0) ? 1 : 0;
