"""The port for clients of the native ZeroMQ protocol."""
