"""The tests of kvnode/_core/web/."""
