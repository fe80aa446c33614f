// `tsc` checks this file, and nothing runs it. Each @ts-expect-error marks a call that must not compile.

import { Client, Code, KvnodeError, prefixEnd } from 'kvnode';
import type { KeyValue, Lease, TxnRequest } from 'kvnode';

const client = new Client(['tcp://127.0.0.1:2382'], { user: 'ann', password: 'pw', timeout: 1000 });
const lease: Lease = await client.lease(10);
const revision: bigint = await client.put('k', Buffer.from('v'), { lease: lease.id });
const kv: KeyValue | undefined = await client.get('k', { serializable: true });
await client.publish(new Map([['a', '1']]), { deletes: ['b'], revision });
await client.putBatch([['a', '1']]);
await client.delete('a/', { prefix: true });

const txn: TxnRequest = {
  compare: [{ key: 'k', target: 'MOD', mod_revision: kv?.mod_revision ?? 0 }],
  success: [{ request_range: { key: 'k' } }],
};
const { responses } = await client.request('TXN', txn);
responses[0].response_range?.kvs[0].value.toString('utf8');

try {
  for await (const [event] of await client.watch('k', prefixEnd('k'), 0n, { prev_kv: true })) {
    if (event.type === 'DELETE') console.log(event.kv.key, event.prev_kv?.value);
  }
} catch (error) {
  if (!(error instanceof KvnodeError) || error.code !== Code.COMPACTED) throw error;
}

const mirror = await client.mirror('a/');
await mirror.waitForRevision(revision, { timeout: 1000 });
if (!mirror.stale) mirror.snapshot().map(({ value }) => value.toString());

// @ts-expect-error The key may be missing.
mirror.get('a/b').toString();
// @ts-expect-error A list is not a value.
await client.put('k', ['a', 'b']);
// @ts-expect-error There is no such option.
await client.put('k', 'v', { ttl: 10 });
// @ts-expect-error The key may be missing.
(await client.get('k')).value;
// @ts-expect-error The field is range_end.
await client.request('RANGE', { key: 'a', rangeEnd: 'b' });
// @ts-expect-error A compare needs a target.
await client.request('TXN', { compare: [{ key: 'k', value: 'v' }] });
// @ts-expect-error There is no such kind.
await client.request('GET', {});
// @ts-expect-error There is no such code.
Code.NOT_A_CODE;
