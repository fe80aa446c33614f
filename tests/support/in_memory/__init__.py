"""Runs parts of a node inside the test's process, without sockets or a disk."""
