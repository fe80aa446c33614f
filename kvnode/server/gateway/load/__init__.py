"""The load per client, rate limits, and queries of all gateways. Compiled: _core/load."""
