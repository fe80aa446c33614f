"""Who loads this gateway, their rate limits, and surveys of all gateways. Compiled: _core/load."""
