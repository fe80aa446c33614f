# What one Kubernetes API server asks of its store, scaled to `nodes` nodes.
#
# Source: ten minutes of kube-apiserver 1.34.3 with its controller manager and scheduler, on 20
# nodes with 100 pods (bench/kubernetes_recording.txt in kvnode's repository). A script played the
# kubelets and users. It replaced a pod per node every four minutes, which is 20 per second on 5,000
# nodes. Each comment below gives the recorded count. A rate per node is that count / 600 s / 20.
#
# Modelled: 90% of the recorded requests. These are the writes with their sizes, the reads of single
# objects, the count of events, and compactions. So are all 56 watches, with progress notifications
# and progress requests. The API server answers lists from its cache: the store sees one read of the
# revision and one progress request for each, and no pages. The same happens once a minute for each
# kind of resource.
#
# Kubernetes 1.38 has changed two things, which this recording lacks. Its watches no longer ask for
# `prev_kv`, so an update's event has one value instead of two. And it answers the GET of a single
# object from its cache too. In place of `pod-read` and `other-read`, the store then sees a read of
# the revision, and often a progress request: at most ten a second for each kind of resource.
#
# Rare work has its real interval, and first comes after half of it. So a short run leaves it out:
# use `--duration 10m --compact`, or a shorter --compact-interval.
#
# Not modelled:
# - Bursts. Rollouts come in bursts, and their writes conflicted 40 times. Here the rates are even.
# - More than one API server. Each further one has the same watches.
# - Its 83 connections: the busy resources get one each.
# - A start of the API server, which lists everything.
# - Its registration of its own address, new leases, and Status: together under 1 request a second.
# - The checks of its cache for resources other than pods.
# - Old events. They last for an hour, so a real cluster has six times as many.
# - Larger clusters also have more pods per node, larger objects, and custom resources.
nodes: 1000
clients: 1000
conns: 8
duration: 20s
keys:       # A running cluster updates objects that exist.
  leases: {count: 1 per node, value_size: 304, preload: true}
  nodes: {count: 1 per node, value_size: [8500, 8850], preload: true}
  pods: {count: 5 per node, value_size: [4400, 5600], preload: true}
  deployments: {count: 0.5 per node, value_size: 4850, preload: true}
  replicasets: {count: 0.65 per node, value_size: [4450, 4670], preload: true}
  endpointslices: {count: 0.5 per node, value_size: [1750, 2950], preload: true}
  endpoints: {count: 0.5 per node, value_size: [1225, 1615], preload: true}
  events: {count: 20 per node, value_size: [520, 610], leases: 11, preload: true}
  idle: {count: 1, preload: false}
operations:
  node-lease: {kind: swap, keys: leases, rate: 0.1 per node, distribution: sequential}      # 1,202
  leader-lease: {kind: swap, keys: leases, rate: 1.08, among: 2}                            # 646
  node-status: {kind: swap, keys: nodes, rate: 0.0035 per node, distribution: sequential}   # 42
  pod-write: {kind: swap, keys: pods, rate: 0.033 per node}             # 400, with 50 new pods
  pod-delete: {kind: delete, keys: pods, rate: 0.0042 per node}         # 50
  pod-read: {kind: range, keys: pods, rate: 0.025 per node}             # 300
  deployment: {kind: swap, keys: deployments, rate: 0.015 per node}     # 177
  replicaset: {kind: swap, keys: replicasets, rate: 0.023 per node}     # 278
  endpointslice: {kind: swap, keys: endpointslices, rate: 0.0165 per node}  # 198
  endpoints: {kind: swap, keys: endpoints, rate: 0.0124 per node}       # 149
  event-write: {kind: swap, keys: events, rate: 0.036 per node, distribution: new}          # 436
  other-read: {kind: range, keys: replicasets, rate: 0.015 per node}    # 183, of three kinds
  revision: {kind: range, keys: idle, rate: 0.9}                        # 536
  event-count: {kind: count, keys: events, every: 46s}                  # 13
  cache-check: {kind: list, keys: pods, every: 10m, limit: 10000}       # 1
  compact: {kind: compact, keys: leases, every: 5m, physical: false}    # the first after 10 minutes
watchers:     # 542 progress requests. Events are not watched.
  - &cache {keys: leases, prev_kv: true, progress_notify: true, progress_every: 61s}
  - {<<: *cache, keys: nodes}
  - {<<: *cache, keys: pods}
  - {<<: *cache, keys: deployments}
  - {<<: *cache, keys: replicasets}
  - {<<: *cache, keys: endpointslices}
  - {<<: *cache, keys: endpoints}
  - {<<: *cache, keys: idle, streams: 48}
  - {keys: idle}      # the revision of the last compaction
