"""Power cuts and failed syncs, on a real file system."""
