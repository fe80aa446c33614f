"""The pytest plugins, which apply to a whole run."""
