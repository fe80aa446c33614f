"""Runs the commands of `lock` and `watch`, so that signals affect them as if they ran alone."""
