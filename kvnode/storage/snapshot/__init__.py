"""The snapshot files that a member sends to a member that lags, or receives from the leader."""
