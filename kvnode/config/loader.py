"""Builds a `Config` from flags, variables, a file and the defaults, in that order of precedence.

    --name n1  >  KVNODE_NAME  >  name: n1 (--config-file)  >  default
    --name n1  >  KVNODE_NAME  >  ETCD_NAME (without a file)  >  default

Flags are parsed as in etcd: -name or --name, with =value or the next argument, or without a value
for a switch. The file is YAML with etcd's keys, or TOML with the same keys if it ends in .toml.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvnode.base.errors import ConfigError
from kvnode.base.limits import MIB
from kvnode.base.system import cgroup, machine_memory
from kvnode.base.text.booleans import BOOLEANS
from kvnode.base.text.log_text import HIDDEN, hide_flag_values
from kvnode.base.text.suggestions import suggest
from kvnode.config.etcd_flags import (
    FEATURE_GATES,
    INERT,
    OLD_PREFIX,
    REFUSED,
    REFUSED_KEYS,
    SECTIONS,
    section_flag,
)
from kvnode.config.node_config import Config
from kvnode.config.option_parsers import parse_flag
from kvnode.config.options import OPTIONS
from kvnode.config.validation import complete

CONFIG_FILE = "config-file"
PREFIXES = ("KVNODE_", "ETCD_")
SECRETS = frozenset({"discovery-password", "discovery-user"})  # the user may be NAME:PASSWORD
# Prefixes of variables that other code reads.
_OTHER_VARIABLES = (
    "KVNODE_ENDPOINTS", "KVNODE_TOKEN", "KVNODE_CURVE", "KVNODE_EXT", "KVNODE_SANITIZE",
    "KVNODE_FAILPOINT", "KVNODE_SEED", "KVNODE_PEERS", "KVNODE_IDENTITY",
    "KVNODE_REQUIRE_ETCD", "KVNODE_FROM_SOURCE", "ETCD_UNSUPPORTED_ARCH",
)  # fmt: skip
_TYPES = {name: type(option.default) for name, option in OPTIONS.items()} | {CONFIG_FILE: str}
"""The type of every known flag. A flag of type bool needs no value."""
_TYPES |= {name: kind for name, (kind, _) in (INERT | REFUSED).items()}


class LoadedConfig(NamedTuple):
    """A Config, the origin of each of its values by flag name, and warnings for the operator."""

    config: Config
    origin: dict[str, str]
    warnings: list[str]

    def rows(self) -> list[tuple[str, str, str]]:
        """Returns (flag, formatted value, origin) for each option."""
        return [(name, _format(value), self.origin[name]) for name, value in self.shown().items()]

    def shown(self) -> dict[str, Any]:
        """Returns the value of each flag, with passwords hidden."""
        values = {name: getattr(self.config, name.replace("-", "_")) for name in self.origin}
        return values | {name: HIDDEN for name in SECRETS if values[name]}


def without_secrets(command: Sequence[str]) -> list[str]:
    """Returns a command line with the values of SECRETS hidden."""
    return hide_flag_values(command, SECRETS)


def load_config(
    arguments: Sequence[str], environ: Mapping[str, str], cgroup_bytes: int = 0
) -> LoadedConfig:
    """Reads all sources. `cgroup_bytes` is the default of --memory-limit-bytes.

    Errors: ConfigError, which names the wrong value and its origin.
    """
    warnings: list[str] = []
    layers = _read_sources(arguments, environ, cgroup_bytes, warnings)
    values: dict[str, Any] = {}
    origin = dict.fromkeys(OPTIONS, "default")
    for name in OPTIONS:
        for source, layer in layers.items():
            if layer.get(name, "") == "":  # an empty value counts as unset
                continue
            if name not in values:
                origin[name] = _origin(source, name)
                values[name] = _parse(name, layer[name], source, warnings)
            elif source in PREFIXES:
                warnings.append(f"{_origin(source, name)} is not used: {origin[name]} wins")
    for source, layer in layers.items():
        _check_unsupported(source, layer, warnings)
    config = complete(values, machine_memory.total_bytes(), cgroup.usable_cores())
    for name, option in OPTIONS.items():
        if name not in values and getattr(config, name.replace("-", "_")) != option.default:
            origin[name] = "default, derived"
        elif name in values and not option.has_effect and values[name] != option.default:
            warnings.append(f"--{name} ({origin[name]}) is kept, but has no effect in this version")
    _check_memory(config, warnings)
    return LoadedConfig(config, origin, warnings)


def _read_sources(
    arguments: Sequence[str], environ: Mapping[str, str], cgroup_bytes: int, warnings: list[str]
) -> dict[str, dict[str, Any]]:
    """Returns the raw values of each source. An earlier source overrides the later ones."""
    layers: dict[str, dict[str, Any]] = {"flag": parse_flags(arguments)}
    layers |= _read_variables(environ, warnings)
    paths = [layer[CONFIG_FILE] for layer in layers.values() if layer.get(CONFIG_FILE)]
    if paths:
        path = paths[0]
        # etcd's units and images set variables, and rely on etcd ignoring them if there is a file.
        unread = [_origin("ETCD_", name) for name in layers.pop("ETCD_") if name != CONFIG_FILE]
        layers[f"file {path}"] = _read_file(path, warnings)
        if unread:
            warnings.append(f"{', '.join(unread)}: not used, --config-file is read instead")
    if cgroup_bytes:
        layers["cgroup"] = {"memory-limit-bytes": cgroup_bytes}
    return layers


def _check_memory(config: Config, warnings: list[str]) -> None:
    """Warns if flags let the node outgrow its memory limit."""
    most = config.planned_memory_bytes
    if 0 < config.memory_limit_bytes < most:
        warnings.append(
            f"the memory limit is {config.memory_limit_bytes // MIB} MiB, but under load this node "
            f"can take {most // MIB} MiB: raise the limit, or lower --memtable-bytes, "
            "--max-all-clients-bytes, --max-request-bytes or --gateways"
        )


def _parse(name: str, raw: object, source: str, warnings: list[str]) -> Any:
    """Parses, validates and adjusts the value of one option. Errors: ConfigError."""
    option = OPTIONS[name]
    origin = _origin(source, name)
    try:
        value = option.parse(raw)
        if option.check is not None:
            option.check(value)
    except (ValueError, ConfigError) as error:
        shown = ",".join(map(str, raw)) if isinstance(raw, (list, tuple)) else raw
        where = "" if source == "flag" else f" (from {origin})"
        raise ConfigError(f'--{name} "{shown}": {error}{where}') from None
    used = option.fit(value) if option.fit else value
    if used != value:
        warnings.append(f'--{name} "{raw}" ({origin}): {_format(used)} is used')
    return used


def _origin(source: str, name: str) -> str:
    if source in PREFIXES:
        return "variable " + source + name.upper().replace("-", "_")
    return f"flag --{name}" if source == "flag" else source


def _check_unsupported(source: str, layer: Mapping[str, Any], warnings: list[str]) -> None:
    """Warns about etcd flags that have no effect, and refuses those that are unsafe to ignore."""
    for name, raw in layer.items():
        origin = _origin(source, name)
        if name == "feature-gates" and raw:
            _check_gates(origin, raw, warnings)
        if name in INERT and _is_set(raw):
            _, warning = INERT[name]
            warnings.append(f"--{name} ({origin}) {warning}")
        elif name in REFUSED and _is_set(raw):
            _, reason = REFUSED[name]
            raise ConfigError(f"{origin} is not supported: {reason}")


def _check_gates(origin: str, raw: Any, warnings: list[str]) -> None:
    """Checks the syntax of --feature-gates. It only warns about names, which a newer etcd adds."""
    for part in filter(None, str(raw).split(",")):
        name, equals, value = map(str.strip, part.partition("="))
        hint = suggest(name, FEATURE_GATES, "{}" if equals else "{}=true")
        if value.lower() not in BOOLEANS:
            raise ConfigError(f'{origin}: "{part}" is not NAME=true|false{hint}')
        if name not in FEATURE_GATES:
            warnings.append(f'unknown feature gate "{name}" ({origin}) is ignored{hint}')


def _is_set(raw: Any) -> bool:
    try:
        return parse_flag(raw)
    except ValueError:
        return bool(raw)


# --- flags ----------------------------------------------------------------------------------------


def parse_flags(arguments: Sequence[str]) -> dict[str, str]:
    """Returns the raw values by flag name. If a flag is repeated, the last value wins."""
    flags: dict[str, str] = {}
    rest = iter(arguments)
    for word in rest:
        if not word.startswith("-") or word in ("-", "--"):
            raise ConfigError(f'"{word}" is not a flag: serve accepts only flags')
        typed, equals, attached = word.lstrip("-").partition("=")
        name = typed.removeprefix(OLD_PREFIX)
        if name not in _TYPES:
            raise ConfigError(f"unknown flag --{typed}{suggest(name, _TYPES, '--{}')}")
        value: str | None
        if equals:
            value = attached
        elif _TYPES[name] is bool:
            value = "true"
        else:
            value = next(rest, None)
        if value is None:
            raise ConfigError(f"--{name} needs a value: --{name}=VALUE")
        flags[name] = value
    return flags


def is_flag(name: str) -> bool:
    """Returns whether a node knows a flag. `name` has no leading dashes."""
    return name.removeprefix(OLD_PREFIX) in _TYPES


# --- variables ------------------------------------------------------------------------------------


def _read_variables(environ: Mapping[str, str], warnings: list[str]) -> dict[str, dict[str, str]]:
    """Returns the raw values by prefix and flag name. Warns about unknown names."""
    layers: dict[str, dict[str, str]] = {prefix: {} for prefix in PREFIXES}
    for variable, value in sorted(environ.items()):
        if variable.startswith(PREFIXES) and not variable.startswith(_OTHER_VARIABLES):
            program, _, name = variable.partition("_")
            name = name.lower().replace("_", "-").removeprefix(OLD_PREFIX)
            if name not in _TYPES:
                meant = suggest(name, _TYPES, "--{}")
                warnings.append(f"unknown variable {variable} is ignored{meant}")
            elif value:
                layers[f"{program}_"][name] = value
    return layers


# --- file -----------------------------------------------------------------------------------------


def _read_file(path: str, warnings: list[str]) -> dict[str, Any]:
    """Returns the raw values by flag name. Errors: ConfigError.

    As in etcd, keys are case-insensitive and unknown keys are ignored, because the file may have
    been written for an older version. Unlike etcd, this warns about them.
    """

    def items(mapping: Any, what: str = "") -> list[tuple[str, Any]]:
        if not isinstance(mapping, dict | None):
            raise ConfigError(f"--config-file {path}: {what}must be a mapping of keys to values")
        return [(str(key), value) for key, value in (mapping or {}).items()]

    def add(key: str, name: str, value: Any) -> None:
        if key.lower() in SECTIONS:
            for inner_key, inner_value in items(value, f'"{key}" '):
                add(
                    f"{key}: {inner_key}", section_flag(key.lower(), inner_key.lower()), inner_value
                )
        elif name in REFUSED_KEYS:
            if value:
                raise ConfigError(
                    f'--config-file {path}: "{key}" is not supported: {REFUSED_KEYS[name]}'
                )
        elif name not in _TYPES or name == CONFIG_FILE:
            warnings.append(f'{path}: unknown key "{key}" is ignored{suggest(name, _TYPES)}')
        elif value not in (None, ""):
            values[name] = value

    values: dict[str, Any] = {}
    for key, value in items(_parse_file(path)):
        add(key, key.lower().removeprefix(OLD_PREFIX), value)
    return values


def _parse_file(path: str) -> Any:
    import tomllib

    try:
        with open(path, "rb") as file:
            return tomllib.load(file) if path.endswith(".toml") else _parse_yaml(path, file.read())
    except (OSError, tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"--config-file {path}: {getattr(error, 'strerror', error)}") from None


def _parse_yaml(path: str, data: bytes) -> Any:
    import yaml

    try:
        return yaml.safe_load(data)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f" line {mark.line + 1}" if mark else ""
        what = getattr(error, "problem", None) or "is not YAML"
        raise ConfigError(f"--config-file {path}{where}: {what}") from None


# --- help -----------------------------------------------------------------------------------------


def _format(value: Any) -> str:
    """Formats a value as it would be typed after its flag."""
    if isinstance(value, tuple):
        return ",".join(value)
    if isinstance(value, float):
        return f"{value:g}s" if value else "0"
    return str(value).lower() if isinstance(value, bool) else str(value)


def flags_help() -> dict[str, list[tuple[str, str, str]]]:
    """Returns (name, placeholder of the value, description) for each flag, by heading."""
    placeholders = {bool: "", int: "INT", float: "DURATION", tuple: "LIST"}
    heading = ""
    sections = {
        heading: [
            (CONFIG_FILE, "FILE", "YAML (etcd's keys) or TOML, read instead of ETCD_* variables.")
        ]
    }
    for name, option in OPTIONS.items():
        heading = option.heading or heading
        text = option.help
        if option.unit:
            text += f" In {option.unit}."
        if not option.has_effect:
            text += " No effect in this version."
        if default := _format(option.default):
            text += f"  [{default}]"
        placeholder = placeholders.get(_TYPES[name], "TEXT")
        sections.setdefault(heading, []).append((name, placeholder, text))
    return sections
