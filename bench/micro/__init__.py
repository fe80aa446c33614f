"""Micro-benchmarks of kvnode/_core, with pytest-benchmark. `make bench-core` runs them."""
