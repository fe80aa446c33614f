# YCSB B: mostly reads.
keys:
  records: {count: 1000, value_size: 1000}
operations:
  read: {kind: range, weight: 95, distribution: zipfian}
  update: {kind: put, weight: 5, distribution: zipfian}
