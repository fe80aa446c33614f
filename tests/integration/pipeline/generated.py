"""Generates the versions of a repository with two layers, and what each should publish.

A version may have one *pitfall*: something that its author did not mean, or that programs read in
different ways. An import must refuse it, or else give the values of the model.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

Tree = dict[str, Any]
PREFIX = "/p/"


@dataclass
class Version:
    """`files` are below `folder`. `model` is the tree that their author means."""

    folder: str
    files: dict[str, str]
    model: Tree
    layers: list[str] = field(default_factory=lambda: ["base", "prod"])
    flags: list[str] = field(default_factory=list)
    max_deletes: int | None = None
    pitfall: str = ""

    @property
    def command(self) -> str:
        paths = [f"{self.folder}/{layer}" for layer in self.layers]
        limit = [] if self.max_deletes is None else [f"--max-deletes {self.max_deletes}"]
        return " ".join(["import", *paths, f"--override --prefix {PREFIX}", *self.flags, *limit])


def _settings(rng: random.Random, depth: int = 0) -> Tree:
    def value(name: str) -> Any:
        if name == "hosts":
            return [f"h{number}" for number in range(rng.choice([1, 2, 3, 15]))]
        return _settings(rng, depth + 1) if name == "db" else rng.choice(["a", "b", 1, 2])

    names = ["port", "user", "hosts", *(["db"] if depth < 2 else [])]
    return {name: value(name) for name in rng.sample(names, rng.randint(1, len(names)))}


def _patch(rng: random.Random, base: Tree) -> Tree:
    """It removes at most a value that has others beside it."""
    patch = _settings(rng)
    if "port" in base and len(base) > 1 and rng.random() < 0.3:
        patch["port"] = None
    return patch


def _merged(base: Any, patch: Any) -> Any:
    """Follows RFC 7396."""
    if not isinstance(patch, dict):
        return patch
    result = dict(base) if isinstance(base, dict) else {}
    for name, value in patch.items():
        result[name] = _merged(result.get(name), value)
    return {name: value for name, value in result.items() if value is not None}


def _mistyped_pattern(version: Version) -> None:
    version.files["base/vault.yml"] = "password: secret"
    version.flags.append("--exclude **/pasword")


def _pattern_in_another_case(version: Version) -> None:
    version.files["base/vault.yml"] = "{password: secret, DB_PASSWORD: secret}"
    version.flags.append("--exclude *password*")


def _bare_name(version: Version) -> None:
    version.files["base/login.yml"] = "limits: {tries: 3}"
    version.files["prod/login.yml"] = "limits:\n  # tries: 5"
    version.model["login"] = {"limits": {"tries": 3}}


def _named_file(version: Version) -> None:
    version.layers[-1] = "prod/web.yml"


def _changed_reference(version: Version) -> None:
    version.files["base/shop.env"] = "HOST=localhost\nURL=pg://${HOST}/shop"
    version.files["prod/shop.env"] = "HOST=db"
    version.model["shop"] = {"HOST": "db", "URL": "pg://db/shop"}


def _local_env_file(version: Version) -> None:
    version.files["base/.env"] = "DEBUG=secret"


def _profiles(version: Version) -> None:
    for name, value in {"": "default", "-dev": "dev", "-prod": "secret"}.items():
        version.files[f"base/application{name}.yml"] = f"password: {value}"
    version.flags.append("--documents dev")
    version.model["application"] = {"password": "dev"}


def _another_spelling(version: Version) -> None:
    version.files["base/cache.yml"] = "pool.size: 2"
    version.model["cache"] = {"pool.size": 2}


PITFALLS = {
    "a mistyped pattern": _mistyped_pattern,
    "a pattern in another case": _pattern_in_another_case,
    "a bare name": _bare_name,
    "a named file": _named_file,
    "a changed reference": _changed_reference,
    "a local .env": _local_env_file,
    "profiles": _profiles,
    "another spelling": _another_spelling,
}


def versions(seed: int, count: int = 6) -> Iterator[Version]:
    """Yields versions to import one after another. A value `secret` must never be published."""
    rng = random.Random(seed)
    lists = rng.choice(["json", "numbered", "numbered", "padded"])
    for number in range(count):
        base = _settings(rng)
        patch = _patch(rng, base)
        files = {
            "base/web.yml": yaml.safe_dump(base),
            "prod/web.yml": yaml.safe_dump(patch),
            "base/cache.yml": "pool: {size: 1}",
        }
        model = {"web": _merged(base, patch), "cache": {"pool": {"size": 1}}}
        version = Version(f"v{number}", files, model, flags=[f"--lists {lists}"])
        version.max_deletes = rng.choice([None, None, 0, 2, 100])
        if rng.random() < 0.5:
            version.flags.append("--prune")
        if number and rng.random() < 0.5:
            version.pitfall = rng.choice([*PITFALLS])
            PITFALLS[version.pitfall](version)
        yield version
