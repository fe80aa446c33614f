"""The client's gRPC calls, and its count of forks. Python: client."""
