# 100 watches receive every put.
clients: 10
keys:
  pods: {count: 100000, value_size: 256}
operations:
  put: {kind: put}
watchers:
  - {streams: 10, per_stream: 10}
