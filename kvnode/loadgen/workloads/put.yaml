# Puts to random keys.
keys:
  pods: {count: 100000, value_size: 256}
operations:
  put: {kind: put}
