"""TLS for the client ports and the relay: certificates, contexts and handshakes.

Read in the order of a connection: `certificates`, `contexts`, `handshake` and `tls_transport`.
`issuing` and `certificate_folder` create certificates.
"""
