"""`kvnode bench`: the load generator for kvnode and any etcd. See docs/guides/run-a-load-test.md.

A `workload` says what to send, and a `target` is where it goes. A `measurement` runs one workload
on one target, with the compiled loop in `sending`. The `runner` lets targets alternate, and
collects their `results`. `judging` gives those a verdict, and `output` shows both.
Programs use all of it through `api`.
"""

from kvnode.base.extras import need

for _package in ("hdrh", "prometheus_client"):
    need("bench", _package, "kvnode bench")
