"""Reads and checks a file .kvnode.yml.

    lists: numbered                           options for all files
    files:
      flags.csv: {key-template: '{flag}'}     options for the files that match a pattern
    environments:
      production:                             a named source, and where it is published
        layers: [base, envs/production]
        prefix: /production/

Whoever opens a pull request can change this file, and CI then reads it. So it can hold only the
fields of the classes below. None of them names a store, a credential or an output, shows a value,
or switches off a check of the files. The time that its patterns may take is limited too.
"""

import re
from typing import Annotated, Any, NamedTuple

import msgspec

from kvnode.client.messages import as_folder
from kvnode.pipeline.deletion_limits import parse_limit
from kvnode.pipeline.errors import OptionError, PipelineError, one_line
from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.tree import MAP, Node
from kvnode.pipeline.source.ignoring import PathPatterns
from kvnode.pipeline.source.options import NO_OPTIONS, Options, Shape, convert, make_shape, overlay
from kvnode.pipeline.source.parsing.settings import read_map

SHOW_CLUSTER_ID = "`kvnode endpoint status -w fields` shows it as ClusterID"
_LAYERS_MAX = 100
_FILE_OPTIONS = (
    "file-names",
    "documents",
    "key-template",
    "value-field",
    "encoding",
    "inline-comments",
    "allow-comments-only",
)
"""These say how one file is read. The others decide the layout, which a prefix has only one of."""
_GENERAL_OPTIONS = [
    name for name in Shape.__struct_encode_fields__ if name != "allow-comments-only"
]
_NAME = re.compile(r"\w[\w.-]{0,99}", re.ASCII)
_Text = Annotated[str, msgspec.Meta(min_length=1, pattern=r"\A[^\x00-\x1f]*\Z")]


class Publication(msgspec.Struct, rename="kebab", frozen=True):
    """The options that only an environment has. None means that an option is not set."""

    layers: Annotated[tuple[_Text, ...], msgspec.Meta(min_length=1, max_length=_LAYERS_MAX)]
    prefix: _Text
    prune: bool | None = None
    override: bool | None = None
    max_deletes: int | str | None = None
    schema: _Text | None = None
    cluster_id: int | None = None

    def may_share_cluster(self, other: Publication) -> bool:
        """Returns False only if both state their clusters, and those differ."""
        return len({self.cluster_id, other.cluster_id} - {None}) < 2


class OptionsFile(NamedTuple):
    """The options of each environment include those at the top of the file."""

    options: Options = Options()
    environments: dict[str, tuple[Publication, Options]] = {}  # noqa: RUF012

    def has_prefix(self, prefix: bytes) -> bool:
        """Returns whether an environment is published to this prefix."""
        return any(as_folder(each.prefix) == prefix for each, _ in self.environments.values())


def read_options(path: str) -> OptionsFile:
    """Errors: PipelineError, OSError."""
    entries = dict(read_map(path, "yaml").value)
    named = _entries(entries.pop("environments", None), "environments")
    options = _options(entries, also_known=("environments",))._replace(path=path)
    environments = {}
    for name, node in named.items():
        try:
            environments[name] = _environment(name, node, options)
        except PipelineError as error:
            raise _inside(f"environments: {name}", error) from None
    return OptionsFile(options, environments)


def _environment(name: str, node: Node, shared: Options) -> tuple[Publication, Options]:
    if not _NAME.fullmatch(name):
        raise OptionError("a name consists of letters, digits, _, . and -")
    entries = _entries(node, "an environment")
    names = Publication.__struct_encode_fields__
    nodes = {option: entries.pop(option) for option in names if option in entries}
    values = _values(nodes)
    own = _options(entries, also_known=names)
    for option, value in values.items():
        if value is None:  # a template may have left it blank, and then it would check nothing
            raise OptionError(f"{option} has no value; give one, or remove the line")
    if "cluster-id" in nodes:
        values["cluster-id"] = _cluster_id(nodes["cluster-id"].value)
    publication = convert(values, Publication)
    if publication.max_deletes is not None:
        try:
            parse_limit(publication.max_deletes)
        except ValueError as error:
            raise OptionError(f"max-deletes: {error}") from None
    files = {pattern: shape for pattern, shape in shared.files.items() if pattern not in own.files}
    for pattern, shape in own.files.items():
        files[pattern] = overlay(shared.files.get(pattern, NO_OPTIONS), shape)
    return publication, Options(overlay(shared.shape, own.shape), files, shared.path)


def _cluster_id(written: object) -> int:
    """Most commands print the ID in hexadecimal, but JSON has it as a longer, decimal number."""
    text = written if isinstance(written, str) else ""
    if re.fullmatch(r"(0x)?[0-9a-fA-F]{1,16}", text) and int(text, 16):
        return int(text, 16)
    if re.fullmatch(r"[1-9][0-9]{16,19}", text) and int(text) < 1 << 64:
        return int(text)
    raise OptionError(f"cluster-id must be an ID such as cdf818194e3a8c32; {SHOW_CLUSTER_ID}")


def _options(entries: dict[str, Node], also_known: tuple[str, ...]) -> Options:
    """`also_known` are the names that the caller has taken out of `entries`."""
    _refuse_unknown(entries, (*also_known, "files", *_GENERAL_OPTIONS))
    files = {}
    for pattern, node in _entries(entries.pop("files", None), "files").items():
        try:
            files[pattern] = _file_options(pattern, node)
        except PipelineError as error:
            raise _inside(f"files: {pattern}", error) from None
    PathPatterns([*files], "give options to")  # checks the patterns
    return Options(make_shape(_values(entries)), files)


def _file_options(pattern: str, node: Node) -> Shape:
    if pattern[:1] in "!#":
        raise OptionError("a pattern must not be empty, or start with ! or #")
    entries = _entries(node, "a pattern")
    _refuse_unknown(entries, _FILE_OPTIONS)
    return make_shape(_values(entries))


def _entries(node: Node | None, what: str) -> dict[str, Node]:
    if node is None:
        return {}
    if node.kind is not MAP:
        raise OptionError(f"invalid option: expected a map below {what}")
    return dict(node.value)


def _refuse_unknown(entries: dict[str, Node], known: tuple[str, ...]) -> None:
    for name in entries:
        if name not in known:
            raise OptionError(
                f"invalid option: unknown field `{name}` (the options are {', '.join(known)})"
            )


def _values(entries: dict[str, Node]) -> dict[str, Any]:
    values = {name: tree.plain(node, tree.parse_literal) for name, node in entries.items()}
    for name in "empty-map", "value-field":
        if name in entries and isinstance(entries[name].value, str):
            values[name] = entries[name].value  # `true` needs no quotes
    if isinstance(values.get("key-template"), dict):
        raise OptionError("YAML reads braces as a map, so put the key-template in quotes")
    return values


def _inside(where: str, error: PipelineError) -> OptionError:
    return OptionError(f"{one_line(where)}: {error.flag_text}")
