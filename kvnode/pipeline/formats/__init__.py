"""Recognizes, reads and writes each file format. A reader passes its records to a `Collector`."""
