"""This member as its clients see it: its state, whether it serves, and the paths of requests."""
