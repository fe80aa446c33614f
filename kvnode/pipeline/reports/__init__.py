"""Describes a store without changing it: its history, its sizes, and exports."""
