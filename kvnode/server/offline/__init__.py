"""Work on the data directory of a node that is stopped."""
