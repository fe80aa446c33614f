"""A node's memory stays bounded, whatever its clients do."""
