"""The baseline: the shortest script that parses a source, checks nothing, and writes its keys.

    script.py FORMAT PATH ENDPOINT PREFIX      writes the keys with `put_batch`
    script.py schema PATH SCHEMA               validates a JSON file

Each branch imports only its own library, because the start of Python counts too.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any


def parse(format: str, path: Path) -> Any:
    """Returns a file's or a directory's content as nested dicts."""
    if path.is_dir():
        return {file.stem: parse(format, file) for file in path.iterdir()}
    if format == "json":
        import msgspec

        return msgspec.json.decode(path.read_bytes())
    if format == "yaml":
        import yaml

        return yaml.load(path.read_bytes(), yaml.CBaseLoader)
    if format == "toml":
        import tomli

        return tomli.loads(path.read_text())
    if format == "env":
        import dotenv

        return dotenv.dotenv_values(path, interpolate=False)
    if format == "properties":
        import javaproperties

        return javaproperties.loads(path.read_text())
    import csv

    import msgspec

    with path.open(newline="") as file:
        return {row["id"]: msgspec.json.encode(row).decode() for row in csv.DictReader(file)}


def flatten(tree: dict[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    """Yields the key and the value of each leaf."""
    for name, value in tree.items():
        if isinstance(value, dict):
            yield from flatten(value, f"{prefix}{name}/")
        else:
            yield prefix + name, str(value)


def main(format: str, path: str, *rest: str) -> None:
    if format == "schema":
        import jsonschema_rs

        jsonschema_rs.validate(parse("json", Path(rest[0])), parse("json", Path(path)))
        return
    import kvnode

    endpoint, prefix = rest
    with kvnode.connect(endpoint) as client:
        client.put_batch(dict(flatten(parse(format, Path(path)), prefix)))


if __name__ == "__main__":
    main(*sys.argv[1:])
