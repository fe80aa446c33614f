"""A noisy client among honest ones: a drill for operators, and the test of the outage guide."""
