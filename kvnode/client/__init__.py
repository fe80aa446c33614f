"""The Python client: `AsyncClient` in `async_client`, and the blocking `Client` in `client`.

The modules beside them define the arguments and results of their methods."""
