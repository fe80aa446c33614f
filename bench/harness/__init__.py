"""What all benchmarks share: servers, rows of results, charts and a second build."""
