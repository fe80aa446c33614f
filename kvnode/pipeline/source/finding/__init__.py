"""The first stage: finds the files of a source, and the options that their folders set.

Read `folder_options` first, then `listing`, and then `search`, which walks the folders.
"""
