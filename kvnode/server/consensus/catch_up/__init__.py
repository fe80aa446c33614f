"""How a member that lags catches up: from the retained log, or from a snapshot."""
