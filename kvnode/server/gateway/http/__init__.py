"""Everything on the client port that is not gRPC: the HTTP server, its pages and JSON."""
