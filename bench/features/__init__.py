"""Scripts that measure one feature each, such as `python -m bench.features.archive`."""
