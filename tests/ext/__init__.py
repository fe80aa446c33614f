"""Extensions used only by tests and benchmarks. `make setup` builds them."""
