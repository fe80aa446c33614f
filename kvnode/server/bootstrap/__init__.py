"""How a node gets its data directory and its identity, before its processes start."""
