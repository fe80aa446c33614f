"""The syntax of each file format: its reader, and its writer if it has one.

A reader takes text. It returns a tree (`tree`) or yields rows (`reading`), and knows nothing of
layers, prefixes or stores. A file may come from an untrusted pull request, so a reader first
refuses the inputs that cost its library far more time or memory than their size suggests.
"""
