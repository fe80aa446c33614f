"""gRPC over HTTP/2: connections, streams and calls."""
