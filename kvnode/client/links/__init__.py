"""How the client reaches a cluster: over gRPC, or over the native protocol.

A client has one `Link`, which carries its requests to one member at a time, and fails over. Read
`link` first, and then one of its implementations: `grpc_link` or `native_link`.
"""
