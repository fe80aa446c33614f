"""Lets tests write a bbolt file with any content."""

from kvnode._core.bytes.slices cimport slice_of
from kvnode.etcd_files.bolt_writer cimport BoltWriter


def build(dict buckets not None):
    """Returns a whole file for {name: sorted [(key, value)]}."""
    cdef BoltWriter writer = None
    for _ in range(2):
        writer = BoltWriter(plan=writer)
        for name, entries in sorted(buckets.items()):
            for key, value in entries:
                writer.add(slice_of(key), slice_of(value))
            writer.end_bucket(name)
        writer.finish()
    return writer.take()
