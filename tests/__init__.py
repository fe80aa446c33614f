"""kvnode's tests. docs/internals/testing.md describes the folders."""

from tests.support import compiled

compiled.install()
