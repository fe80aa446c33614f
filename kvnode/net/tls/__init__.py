"""TLS for the client ports and the relay: certificates, contexts and handshakes."""
