"""The tests of kvnode/server/gateway/grpc/ that need no server."""
