"""`make soak`: long, realistic use of one cluster under faults, to find lost writes and leaks."""
