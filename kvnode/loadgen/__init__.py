"""`kvnode bench`: the load generator for kvnode and any etcd. See docs/guides/run-a-load-test.md.

A `workload` says what to send, and a `target` is where it goes. A `measurement` runs one workload
on one target, with the compiled loop in `sending`. The `runner` measures the targets in turn, and
collects their `results`. `judging` gives those a verdict, and `output` shows both. Programs use all
of it through `api`. Read `workload` and `measurement` first.

The glossary defines workload and sweep. These terms belong to this package:

  - A *target* is a cluster under test.
  - A *run* is one use of `kvnode bench`, with all its results.
  - A *benchmark case* is one workload at one load. A run has a case for each workload, for each
    step of a sweep, or for each number of clients. Those numbers are its *concurrency levels*.
  - A *round* measures a case once on each target.
  - An *objective* is a bound that the user demands, such as p99<10ms.
  - The *mix* is all operations of a workload that have no rate of their own. They share the
    workload's rate by their weights.
  - The *tally* collects the latencies and errors of the requests.
  - A *claim* is what a response or an event says about the store. --verify checks the claims.
  - A *quota reservation* tells other runs how much this one may still write, so that together they
    don't fill the target.
"""

from kvnode.base.extras import need

for _package in ("hdrh", "prometheus_client"):
    need("bench", _package, "kvnode bench")
