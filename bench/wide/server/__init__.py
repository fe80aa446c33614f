"""The rows that measure the servers: operations, and the interfaces that carry them."""
