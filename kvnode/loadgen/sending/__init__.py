"""The work of `kvnode bench` for each request: it sends, counts and verifies them."""
