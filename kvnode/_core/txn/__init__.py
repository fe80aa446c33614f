"""Executes writes, transactions and publications on the keys, within a budget."""
