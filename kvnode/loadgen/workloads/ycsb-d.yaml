# YCSB D: inserts, and reads that prefer the newest records.
keys:
  records: {count: 1000, value_size: 1000}
operations:
  read: {kind: range, weight: 95, distribution: latest}
  insert: {kind: put, weight: 5, distribution: new}
