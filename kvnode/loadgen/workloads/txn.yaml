# Compare-and-swap on random keys, the way Kubernetes writes.
keys:
  pods: {count: 100000, value_size: 256}
operations:
  txn: {kind: swap}
