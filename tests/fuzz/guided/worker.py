"""Runs one target under atheris. The arguments are its name, its corpus, and libFuzzer's own."""

import importlib
import sys
from pathlib import Path

import atheris


def main(name: str, corpus: str, *arguments: str) -> None:
    # The compiler has instrumented the extensions. This adds the coverage of Python code.
    with atheris.instrument_imports(include=["kvnode"]):
        target = importlib.import_module(f"tests.fuzz.fuzz_{name}")
    for number, seed in enumerate(getattr(target, "seeds", list)()):
        Path(corpus, f"seed-{number}").write_bytes(seed)
    atheris.Setup([name, corpus, *arguments], target.fuzz)
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])
