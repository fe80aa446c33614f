"""A client method for each request of etcd's API, written as coroutines over a Link.

Read `sender` and `keys` first. `AsyncClient` inherits these methods, and `Client` has blocking
versions of them. `@public` checks the arguments, and adds the texts in `shared_docstrings` to each
docstring.
"""
