"""kvnode's own commands, except for those of the configuration pipeline."""
