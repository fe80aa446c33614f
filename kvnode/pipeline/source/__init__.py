"""Reads what is to be published, and turns it into checked and sorted records."""
