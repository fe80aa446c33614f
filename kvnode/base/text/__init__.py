"""Reads and writes text for people: times, durations, booleans, log lines and suggestions."""
