"""The Python client. `Client` and `AsyncClient` are in the module `client`."""
