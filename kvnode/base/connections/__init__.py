"""Facts about connections: addresses, TLS settings, keys, and who is at the other end."""
