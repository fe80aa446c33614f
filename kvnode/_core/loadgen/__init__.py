"""The load generator's request loop, compiled so that it does not distort benchmarks."""
