"""Lease expiry, which only the leader decides, and the requests that ask the leader about it.

Start with `expiry`. `routing` brings the requests of other members to it. The package `state`
explains the lessor and lease time.
"""
