"""Direct calls of libzmq, and the settings of a ROUTER that is safe to expose.

Start with `zmq_io` for the calls, and with `router` for the settings.
"""
