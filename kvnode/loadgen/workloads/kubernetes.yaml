# What three API servers ask of their store. The rates per node are those of very large clusters.
# Small clusters have up to 30 pods per node. A real cluster counts every minute and compacts every
# five minutes. Here both happen more often, so that a short run includes them.
nodes: 1000
clients: 1000
conns: 3
duration: 20s
keys:
  leases: {count: 1 per node, value_size: 500}
  nodes: {count: 1 per node, value_size: [5000, 15000]}
  pods: {count: 2 per node, value_size: [5000, 20000]}
  events: {count: 10 per node, value_size: 700, leases: 0.01 per node}
operations:
  node-lease: {kind: swap, keys: leases, rate: 0.1 per node, distribution: sequential}
  node-status: {kind: swap, keys: nodes, rate: 0.0033 per node, distribution: sequential}
  pod-write: {kind: swap, keys: pods, rate: 0.04 per node}    # also recreates deleted pods
  pod-delete: {kind: delete, keys: pods, rate: 0.01 per node}
  event: {kind: swap, keys: events, rate: 0.04 per node, distribution: new}
  pod-read: {kind: range, keys: pods, rate: 0.075 per node}
  pod-list: {kind: list, keys: pods, every: 20s, limit: 500}
  event-count: {kind: count, keys: events, every: 10s}
  compact: {kind: compact, keys: leases, every: 8s}
watchers:
  - {keys: leases, streams: 3, prev_kv: true}
  - {keys: nodes, streams: 3, prev_kv: true}
  - {keys: pods, streams: 3, prev_kv: true}
