"""Loads a configuration as `kvnode serve` does."""

from kvnode.config.loader import load_config

# --heartbeat-interval and --election-timeout, as they are used in practice.
TIMINGS = {
    "kubeadm": (100, 1000),
    "k3s": (500, 5000),
    "OpenShift": (500, 2500),  # its profile for slower hardware
    "tuned": (100, 500),  # the example on etcd's page on tuning
    "fast network": (10, 100),  # that page's rule for a round trip of 10 ms
}


def load(*flags: str, **environ: str):  # type: ignore[no-untyped-def]
    return load_config(flags, environ)
