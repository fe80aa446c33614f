"""The load per client, rate limits, and queries of all gateways."""
