# Lists all keys in pages, each at the first page's revision.
clients: 1
conns: 1
keys:
  pods: {count: 10000, value_size: 256}
operations:
  list: {kind: list, limit: 500}
