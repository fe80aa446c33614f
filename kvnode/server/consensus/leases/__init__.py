"""The leader's clock for leases, and the requests that need it."""
