"""The gateway's side of `kvnode top` and `kvnode limit`. Read docs/internals/load.md first.

`tables` keeps the recent load, `rate_limits` slows clients down, and `queries` asks other gateways.

- A *client label* names a client in a report: a user, an address, and the name that the client
  gives itself.
- A *load query* asks all gateways of the cluster for their load. It may also set or lift a limit.
"""
