"""Hostile input: floods, garbage, costly requests and false identities."""
