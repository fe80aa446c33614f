"""Keys with their revisions: index, records, ranges, transactions. Python: none."""
