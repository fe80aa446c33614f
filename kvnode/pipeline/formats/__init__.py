"""The syntax of each file format: its reader, and its writer if it has one.

A reader takes text, and knows nothing of layers, prefixes or stores. For *settings*, which are
YAML, JSON, TOML, INI, env and properties, it returns a tree. For tables, JSONL and dumps it yields
rows. Read `tree` and `reading` first, which define those two results.

A file may come from an untrusted pull request, so a reader first refuses the inputs that cost its
library far more time or memory than their size suggests.
"""
