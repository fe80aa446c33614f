"""The second stage: turns the bytes of a file into text, or says why they are not text.

Read `content` and `text` first. The other modules recognize files that must be refused.
"""
