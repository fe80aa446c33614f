"""A reader for each file format. It passes records and problems to a `Collector`."""
