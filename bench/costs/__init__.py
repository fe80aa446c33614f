"""`make bench-costs`: searches for requests that cost more than docs/design/bounds.md allows."""
