"""The checks that find a stalled, full, damaged or outdated member, and limit the harm."""
