"""Keys with their revisions: the index, the records, and how to read them."""
