"""Tests by package. The folders match those of kvnode/, and then bench/ and tools/."""
