"""Direct calls of libzmq, and the settings of a ROUTER that is safe to expose."""
