"""The first stage: finds the files of a source, and the options that their folders set.

Read `listing` first, and then `search`, which walks the folders.
"""
