// Keeps two watches and a lease open with Node's etcd3. See ../holders.py.
import { createRequire } from 'node:module';
import { readFileSync } from 'node:fs';

const { Etcd3 } = createRequire(`${process.argv[2]}/`)('etcd3');
const { env } = process;
const client = new Etcd3({
  hosts: process.argv[3].replaceAll('127.0.0.1', 'localhost').split(','),
  credentials: env.ETCDCTL_CACERT && {
    rootCertificate: readFileSync(env.ETCDCTL_CACERT),
    certChain: readFileSync(env.ETCDCTL_CERT),
    privateKey: readFileSync(env.ETCDCTL_KEY),
  },
});
const report = (what) => (error) => console.log(`error ${what} ${error}`);

for (const key of ['a', 'b']) {
  const watcher = await client.watch().key(key).create();
  watcher.on('put', (kv) => console.log(`event ${key} ${kv.value}`));
  watcher.on('error', report(key));
  watcher.on('disconnected', report(key));
}
const lease = client.lease(60);
lease.on('lost', report('lease'));
await lease.put('lease/node').value('');
