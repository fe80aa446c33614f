# YCSB C: only reads.
keys:
  records: {count: 1000, value_size: 1000}
operations:
  read: {kind: range, distribution: zipfian}
