# YCSB F: reads, half of which are followed by a write to the same record.
keys:
  records: {count: 1000, value_size: 1000}
operations:
  read: {kind: range, weight: 50, distribution: zipfian}
  read-modify-write: {kind: read-modify-write, weight: 50, distribution: zipfian}
