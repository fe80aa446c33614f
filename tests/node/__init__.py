"""Tests of one whole node through its ports."""
