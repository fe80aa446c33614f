"""Tests of `kvnode render`, `exec` and `register`, and of the cache file."""
