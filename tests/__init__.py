"""kvnode's tests. CONTRIBUTING.md describes the folders."""

from tests.support import compiled

compiled.install()
