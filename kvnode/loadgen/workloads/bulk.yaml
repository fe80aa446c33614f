# Loads a million keys by transactions of 100 puts, and then rewrites them until the time is up.
clients: 50
keys:
  pods: {count: 1000000, value_size: 256}
operations:
  load: {kind: batch, txn_ops: 100, distribution: sequential}
