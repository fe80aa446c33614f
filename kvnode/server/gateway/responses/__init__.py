"""Sends each response to its client, and logs slow and refused requests. Start with `responses`.

A *response writer* delivers responses in one protocol, so that the code which executes a request
need not know the protocol. `slow_log` and `request_log` write the lines of the server log.
"""
