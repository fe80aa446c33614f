"""Builds the release tarball: kvnode, the locked packages, and a Python of its own.

nghttp2.sh is for the wheels of a release.
"""
