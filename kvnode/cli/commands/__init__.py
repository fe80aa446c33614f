"""The commands that run and repair a node, and those of kvnode's tools except the pipeline."""
