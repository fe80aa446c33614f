"""The commands that run and repair a node, and those of kvnode's tools except the pipeline.

`catalog` says which module has a command. `ls` is a short one to read first.
"""
