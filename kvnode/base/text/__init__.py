"""Reads and writes text for people: times, durations, log lines and suggestions."""
