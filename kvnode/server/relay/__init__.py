"""The relay process, which adds TLS to the connections between members."""
