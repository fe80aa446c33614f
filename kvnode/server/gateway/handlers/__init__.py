"""What each RPC does, by service. `rpc_table` lists them, and `routes` registers them.

Read `calls` first: it says what a Python handler receives and returns. `grpc_kv` is compiled, and
passes key-value requests to `reads` and `writes`. Watches and keep-alives have their own packages.
"""
