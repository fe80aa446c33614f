"""TLS for the client ports and the relay: certificates, handshakes and the transport."""
