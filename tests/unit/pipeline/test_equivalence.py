"""A generated document gives the same records in each format, and in any split into layers."""

import csv
import json
import random
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from typing import Any

import javaproperties
import pytest
import yaml

from kvnode.pipeline import Files
from tests.support.files.pipeline_sources import pairs, read, write_files

NAMES = "a", "b", "Db", "x-y", "größe", "k.1", "/api", "x://y", "z/"
VALUES = (
    "",
    "80",
    "1.10",
    "off",
    "null",
    "a b",
    "ä€",
    "x=y:z",
    "${a}",
    'say "a"',
    "c:\\d",
    "1\n2",
    " p",
)


def document(rng: random.Random, depth: int = 0) -> dict[str, Any]:
    return {
        name: document(rng, depth + 1) if rng.random() < 0.5 - depth / 6 else rng.choice(VALUES)
        for name in rng.sample(NAMES, rng.randint(1, 4))
    }


def leaves(tree: dict[str, Any], folder: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in tree.items():
        if isinstance(value, dict):
            yield from leaves(value, f"{folder}{name}/")
        else:
            yield folder + name, value


def respelled(rng: random.Random, keys: dict[str, Any]) -> dict[str, Any]:
    """Writes each slash either as a level, or as a part of a name."""
    tree: dict[str, Any] = {}
    for key, value in keys.items():
        *folders, name = "".join(rng.choice("/|") if char == "/" else char for char in key).split(
            "|"
        )
        if folders[:1] == [""] or not (folders or name):  # an empty name is refused at the top
            folders, name = [], key
        parent = tree
        for folder in folders:
            parent = parent.setdefault(folder, {})
        parent[name] = value
    return tree


def toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{toml(name)} = {toml(item)}" for name, item in value.items()) + "}"
    return json.dumps(value)


def texts(rng: random.Random, keys: dict[str, Any]) -> dict[str, str]:
    """Returns the text for each extension whose format can hold the keys."""
    tree = respelled(rng, keys)
    result = {"yml": yaml.safe_dump(tree, allow_unicode=True), "json": json.dumps(tree, indent=1)}
    if None in keys.values():
        return result
    result["toml"] = "\n".join(f"{toml(name)} = {toml(value)}" for name, value in tree.items())
    result["env"] = "\n".join(f"{key}='{value}'" for key, value in keys.items())
    result["properties"] = javaproperties.dumps(keys, timestamp=False)
    result["jsonl"] = "\n".join(json.dumps({"key": k, "value": v}) for k, v in keys.items())
    if all(value == value.strip() and ":" not in key for key, value in keys.items()):
        result["ini"] = "\n".join(f"{k} = {v}".replace("\n", "\n  ") for k, v in keys.items())
    return result


def stored(*paths: str, override: bool = False, **options: Any) -> dict[str, str]:
    contents = read(Files(*paths, **options), b"", override)
    assert not contents.problems
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


@pytest.mark.parametrize("seed", range(4))
def test_formats_and_layers(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    rng = random.Random(seed)

    def saved(stem: str, extension: str, text: str) -> str:
        encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16"])
        write_files(".", {f"{stem}.{extension}": text.encode(encoding)})
        return f"{stem}.{extension}"

    for _ in range(15):
        keys = dict(leaves(document(rng)))
        for extension, text in texts(rng, keys).items():
            assert stored(saved("a", extension, text)) == keys, text
        sheet = StringIO()
        writer = csv.writer(sheet, delimiter=rng.choice(",;\t"), quoting=csv.QUOTE_ALL)
        writer.writerows([("k", "v"), *keys.items()])
        path = saved("a", "csv", sheet.getvalue())
        assert stored(path, key_template="{k}", value_field="v") == keys

        # Each key has its value in one layer, and may have another in the layers before it.
        gone = rng.choice(["gone", "/gone", "gone/", "u://gone"])
        layers: list[dict[str, Any]] = [{f"{gone}/{rng.choice(NAMES)}/b": "secret"}, {}, {}, {}]
        layers[rng.randint(1, 3)][gone] = None
        for key, value in keys.items():
            last = rng.randrange(4)
            layers[last][key] = value
            for layer in layers[:last]:
                if rng.random() < 0.4:
                    layer[key] = "old"
        paths = [
            saved(str(number), *rng.choice([*texts(rng, layer).items()]))
            for number, layer in enumerate(layers)
            if layer
        ]
        result = stored(*paths, override=True)
        assert {key: value for key, value in result.items() if value != "{}"} == keys, layers
