"""The state machine, which applies committed entries to the store and produces their results."""
