"""`make bench-imports`: the importer's CPU time and memory, against a minimal script."""
