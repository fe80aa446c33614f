"""What all processes share: codes, counters, metrics, and the dumps of their stacks."""
