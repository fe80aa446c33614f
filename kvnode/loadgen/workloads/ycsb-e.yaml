# YCSB E: short scans, and inserts.
keys:
  records: {count: 1000, value_size: 1000}
operations:
  scan: {kind: range, weight: 95, distribution: zipfian, limit: [1, 100]}
  insert: {kind: put, weight: 5, distribution: new}
