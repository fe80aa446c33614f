"""Writes generated settings in each format that the benchmark imports."""

import json
import random
from collections.abc import Callable
from pathlib import Path

Section = dict[str, str | int]
Settings = dict[str, Section]

KEYS_PER_SECTION = 20
SCHEMA = {
    "type": "object",
    "additionalProperties": {
        "type": "object",
        "required": ["option0"],
        "additionalProperties": {"type": ["string", "integer"], "minLength": 1, "minimum": 0},
    },
}


def generate(key_count: int, seed: int) -> Settings:
    """Returns sections of texts and numbers, in random order."""
    rng = random.Random(seed)

    def value() -> str | int:
        if rng.random() < 0.4:
            return rng.randrange(100_000)
        return "host-" + rng.randbytes(rng.randint(2, 16)).hex()

    numbers = rng.sample(range(key_count), key_count // KEYS_PER_SECTION)
    return {
        f"service{number}": {f"option{index}": value() for index in range(KEYS_PER_SECTION)}
        for number in numbers
    }


def write(name: str, settings: Settings, folder: Path) -> Path:
    """Writes the source `name`, which is a format or "directory". Returns its path."""
    if name == "directory":
        (folder / name).mkdir()
        for section, options in settings.items():
            (folder / name / f"{section}.yml").write_text(_lines("{name}: {value}", "", options))
        return folder / name
    path = folder / f"settings.{name}"
    path.write_text(_ENCODERS[name](settings))
    return path


def _lines(template: str, section: str, options: Section) -> str:
    return "".join(
        template.format(section=section, name=name, value=value, json=json.dumps(value)) + "\n"
        for name, value in options.items()
    )


def _encoder(option: str, heading: str = "", header: str = "") -> Callable[[Settings], str]:
    def encode(settings: Settings) -> str:
        return header + "".join(
            heading.format(section=section) + _lines(option, section, options)
            for section, options in settings.items()
        )

    return encode


_ENCODERS: dict[str, Callable[[Settings], str]] = {
    "json": lambda settings: json.dumps(settings, indent=2),
    "yaml": _encoder("  {name}: {value}", heading="{section}:\n"),
    "toml": _encoder("{name} = {json}", heading="[{section}]\n"),
    "env": _encoder("{section}_{name}={value}"),
    "properties": _encoder("{section}.{name}={value}"),
    "csv": _encoder("{section}-{name},{section},{value}", header="id,service,value\n"),
}
