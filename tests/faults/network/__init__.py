"""Requests and responses that are lost on their way."""
