"""Counts the warnings for folders of real configuration, and checks their exact round trip.

    python -m tools.real_trees FOLDER... [--before PROGRAM] [--endpoints URL]

Each folder is imported with --exact, and comes back as YAML, as JSON and from a mirror. Other
parsers than kvnode's read the files: `pip install ruamel.yaml json5`. Only the first document of
each YAML and JSON file is compared. It fails if a value differs, except as the reference says.
"""

from __future__ import annotations

import argparse
import io
import json
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import json5
from ruamel.yaml import YAML

import kvnode
from kvnode import pipeline
from tests.support.servers.node import CLI, Node

Leaves = dict[tuple[str | int, ...], Any]
"""Values by their path. The number of a list's item is an int."""

EXTENSIONS = ".yml", ".yaml", ".json"
COLUMNS = "before", "warnings", "if exact", "values", "guessed", "wrong"
LEGEND = """
before, warnings, if exact: lines of warnings from --before, from this version, and with --exact
guessed: values that differ without --exact
wrong: values that differ with --exact"""


def count_warnings(program: Sequence[str], folder: Path, *flags: str) -> str:
    command = [*program, "validate", str(folder), "--documents=1", *flags]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300)
    return "refused" if ended.returncode else str(ended.stderr.count("Warning: "))


def parse_yaml(text: str) -> Any:
    """Returns the first document that is not empty. Dates and = stay text, as in YAML 1.2."""
    parser = YAML(typ="safe", pure=True)
    parser.composer.warn_double_anchors = False  # YAML allows them
    for tag in "timestamp", "value":
        parser.constructor.add_constructor(f"tag:yaml.org,2002:{tag}", lambda _, node: node.value)
    return next((tree for tree in parser.load_all(text) if tree is not None), None)


def leaves(tree: Any, path: tuple[str | int, ...] = ()) -> Leaves:
    if not tree or not isinstance(tree, dict | list):
        return {path: tree}
    found: Leaves = {}
    for name, item in enumerate(tree) if isinstance(tree, list) else tree.items():
        is_typed_name = isinstance(tree, dict) and not isinstance(name, str)
        found |= leaves(item, (*path, json.dumps(name) if is_typed_name else name))
    return found


def read_folder(folder: Path) -> Leaves:
    found: Leaves = {}
    for path in folder.rglob("*"):
        names = path.relative_to(folder).with_suffix("").parts
        is_hidden = any(name.startswith(".") for name in names)
        if path.suffix in EXTENSIONS and path.is_file() and not is_hidden:
            parse = json5.loads if path.suffix == ".json" else parse_yaml
            tree = parse(path.read_text("utf-8-sig"))
            if tree is not None:
                found |= leaves(tree, names)
    return found


def round_trips(client: kvnode.Client, folder: Path, exact: bool) -> Iterator[Leaves]:
    prefix = f"/real-trees/{uuid.uuid4().hex}/"
    others = "*", "!*/", *(f"!*{extension}" for extension in EXTENSIONS)
    source = pipeline.Files(folder, exact=exact, documents=[1], ignore=others)
    try:
        pipeline.plan(client, source, prefix=prefix).apply(atomic=False)
        for format in "json", "yaml":
            output = io.BytesIO()
            pipeline.export(client, output, prefix=prefix, format=format, exact=exact)
            text = output.getvalue().decode()
            yield leaves(json.loads(text) if format == "json" else parse_yaml(text))
        with client.mirror(prefix) as mirror:
            yield leaves(mirror.nested(exact=exact))
    finally:
        client.delete(prefix, prefix=True)


def differences(expected: Leaves, actual: Leaves) -> Leaves:
    """Returns the actual value of each expected one that is missing, or differs even in type."""
    return {
        path: actual.get(path)
        for path, value in expected.items()
        if path not in actual or repr(actual[path]) != repr(value)
    }


def compare(client: kvnode.Client, folder: Path) -> tuple[int, int | str, int | str]:
    """Returns the last three of COLUMNS."""
    expected = read_folder(folder)
    guessed: int | str
    try:
        guessed = max(len(differences(expected, got)) for got in round_trips(client, folder, False))
    except pipeline.PipelineError:
        guessed = "refused"
    wrong = set()
    try:
        for actual in round_trips(client, folder, exact=True):
            wrong |= actual.keys() - expected.keys() | differences(expected, actual).keys()
    except pipeline.SourceError:  # as for 0644, which would come back as text
        return len(expected), guessed, "refused"
    for path in wrong:
        print(f"{folder}: {path} differs", file=sys.stderr)
    return len(expected), guessed, len(wrong)


def print_row(name: str, *cells: object) -> None:
    print(f"{name:24}" + "".join(f"{cell:>10}" for cell in cells), flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path)
    parser.add_argument("--before", help="the program kvnode of another version")
    parser.add_argument("--endpoints", help="a running kvnode or etcd; by default it starts a node")
    args = parser.parse_args()
    has_failed = False
    with ExitStack() as stack:
        data = Path(stack.enter_context(TemporaryDirectory()), "data")
        url = args.endpoints or stack.enter_context(Node(data)).endpoint
        client = stack.enter_context(kvnode.connect(url, timeout=60))
        print_row("folder", *COLUMNS)
        for folder in args.folders:
            before = count_warnings([args.before], folder) if args.before else "-"
            warnings = count_warnings(CLI, folder), count_warnings(CLI, folder, "--exact")
            *counts, wrong = compare(client, folder)
            print_row(folder.name, before, *warnings, *counts, wrong)
            has_failed |= wrong not in (0, "refused")
    print(LEGEND)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
