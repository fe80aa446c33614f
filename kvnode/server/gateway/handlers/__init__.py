"""What each RPC does, by service. `rpc_table` lists them, and `routes` registers them."""
