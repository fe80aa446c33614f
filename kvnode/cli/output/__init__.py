"""What several commands use to print: responses, tables and messages.

Read `responses` first, which selects the format of -w.
"""
