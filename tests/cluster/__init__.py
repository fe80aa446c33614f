"""Tests of real clusters, in which each member is a whole node."""
