"""Loads a configuration as `kvnode serve` does."""

from __future__ import annotations

from kvnode.base.config_loading import load_config


def load(*flags: str, **environ: str):  # type: ignore[no-untyped-def]
    return load_config(flags, environ)
