"""Members that found, join, leave or return to a cluster."""
