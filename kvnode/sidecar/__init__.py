"""Configuration for programs that know nothing of kvnode. See docs/reference/sidecars.md.

key_feed         a mirror that gives whole revisions, and caches only those that were usable
template         turns a revision into the text of a file
rendered_files   checks and replaces such files, and reloads their program
variables        turns a revision into environment variables
"""
