"""What a node's ports speak: gRPC, HTTP and the native protocol."""
