"""The tests of kvnode/config/."""
