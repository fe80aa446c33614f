# Linearizable reads of random keys.
keys:
  pods: {count: 1000, value_size: 256}
operations:
  range: {kind: range}
