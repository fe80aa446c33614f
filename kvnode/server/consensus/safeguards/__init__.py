"""What finds a member that is stalled, full, damaged or outdated, and limits the harm."""
