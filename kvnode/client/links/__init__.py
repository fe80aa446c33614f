"""How the client reaches a cluster: over gRPC, or over the native protocol."""
