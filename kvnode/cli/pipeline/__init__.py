"""The commands of the configuration pipeline, such as `import`, `diff` and `history`."""
