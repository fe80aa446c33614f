"""What all benchmarks share: servers, a network, rows of results, charts and a second build."""
