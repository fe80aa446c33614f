"""Reads and writes text for people: times, durations, sizes, booleans, logs and suggestions."""
