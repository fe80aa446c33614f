"""The compiled part of `kvnode bench`: it sends each request, times it, and verifies its response.

Read `send_loop` first, and then `requests`. `key_set` defines key numbers. With --verify, `history`
puts the responses' claims in order, and checks them against a `model` of the store.
"""
