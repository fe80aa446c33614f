"""The options of a source. Those that decide which keys its files become are its *shape*.

Options come from the caller, and from files named .kvnode.yml, which `options_file` reads. Before
any data is read, `resolve` in `kinds` joins them all into one frozen `ReadOptions`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.client.recipes.key_codec import Codec
from kvnode.pipeline.errors import OptionError, check_switches
from kvnode.pipeline.formats.detection import FORMATS
from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.formats.tree_keys import Layout
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.pattern_limits import check_size
from kvnode.pipeline.source import python_data
from kvnode.pipeline.source.decoding.text import check_encoding
from kvnode.pipeline.source.ignoring import IgnoreRules
from kvnode.pipeline.source.swapped_links import SourceLinks

OPTIONS_FILE = ".kvnode.yml"
STDIN = "-"
STDIN_NAME = "<stdin>"
PathName = str | os.PathLike[str]
"""The path of a file or a directory."""


class Shape(
    msgspec.Struct, rename="kebab", forbid_unknown_fields=True, frozen=True, omit_defaults=True
):
    """`Files` describes the fields. None means that an option is not set."""

    exact: bool | None = None
    lists: Literal["json", "numbered", "padded"] | None = None
    json_depth: Annotated[int, msgspec.Meta(ge=0)] | None = None
    file_names: bool | None = None
    empty_map: str | None = None
    documents: str | tuple[Annotated[int, msgspec.Meta(ge=1)] | str, ...] | None = None
    key_template: str | None = None
    value_field: str | None = None
    encoding: str | None = None
    inline_comments: bool | None = None
    ignore: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()  # as for `plan`; only OPTIONS_FILE sets it
    allow_comments_only: bool | None = None  # only an entry of `files` sets it

    @property
    def has_numbered_lists(self) -> bool:
        """Whether each item of a list gets a key."""
        return self.lists in ("numbered", "padded")

    @property
    def profiles(self) -> list[str]:
        """The Spring profiles among `documents`."""
        chosen = self.documents if isinstance(self.documents, tuple) else ()
        return [item for item in chosen if isinstance(item, str)]

    def check(self) -> None:
        """Raises OptionError if the options contradict each other."""
        if self.exact and self.empty_map is not None:
            raise OptionError("--empty-map changes a value, so it can't be used with --exact")
        if self.value_field is not None and not self.key_template:
            raise OptionError("--value-field needs --key-template, which builds each row's key")


NO_OPTIONS = Shape()


def convert[T](options: dict[str, Any], kind: type[T]) -> T:
    """Checks the types of options that are named as in the file. Errors: OptionError."""
    try:
        return msgspec.convert(options, kind)
    except msgspec.ValidationError as error:
        raise OptionError(f"invalid option: {error}") from None


def make_shape(options: dict[str, Any]) -> Shape:
    """Checks options that are named as in the file. Errors: PipelineError."""
    shape = convert(options, Shape)
    if isinstance(shape.documents, str) and shape.documents != "all":
        shape = msgspec.structs.replace(shape, documents=(shape.documents,))
    if shape.documents == ():
        raise OptionError("invalid option: documents must name at least one")
    if shape.key_template is not None:
        KeyTemplate(shape.key_template)  # checks the syntax
    if shape.encoding is not None:
        check_encoding(shape.encoding)
    IgnoreRules(shape.ignore)  # checks the patterns
    check_size(shape.exclude, "exclude")
    Exclusions(b"", shape.exclude)  # checks the syntax
    return shape


def overlay(general: Shape, *specific: Shape) -> Shape:
    """Returns the options of all. A later option replaces an earlier one, but patterns add up."""
    for shape in specific:
        options = msgspec.structs.asdict(shape)
        options["ignore"] = general.ignore + shape.ignore
        options["exclude"] = general.exclude + shape.exclude
        chosen = {name: value for name, value in options.items() if value is not None}
        general = msgspec.structs.replace(general, **chosen)
    return general


def combine(first: Shape, *others: Shape) -> Shape:
    """Like `overlay`, for options that must agree. Errors: OptionError."""
    for other in others:
        for name, written in zip(
            Shape.__struct_fields__, Shape.__struct_encode_fields__, strict=True
        ):
            values = {getattr(first, name), getattr(other, name)} - {None}
            if len(values) > 1 and name not in ("ignore", "exclude"):
                raise OptionError(
                    f"{written} is set differently by a flag or another {OPTIONS_FILE}; remove one"
                )
        first = overlay(first, other)
    return first


class Options(NamedTuple):
    """What one .kvnode.yml says, for all files and by pattern for some. `path` is that file's."""

    shape: Shape = NO_OPTIONS
    files: dict[str, Shape] = {}  # noqa: RUF012
    path: str = ""

    @property
    def directory(self) -> str:
        """The directory at which its patterns of files start."""
        return os.path.dirname(self.path) or os.curdir

    def start_of(self, folder: str) -> str:
        """Returns a folder's path below `directory` with a final slash, or "" for that itself."""
        below = os.path.relpath(folder or os.curdir, self.directory)
        return "" if below == os.curdir else f"{below}/"

    def starts_of(self, folder: str) -> list[str]:
        """Like `start_of`, for each of the folder's written and real paths that is below it."""
        real = Options(path=os.path.join(os.path.realpath(self.directory), OPTIONS_FILE))
        starts = dict.fromkeys((self.start_of(folder), real.start_of(os.path.realpath(folder))))
        return [start for start in starts if not start.startswith(os.pardir + "/")]

    def as_written(self) -> dict[str, Any]:
        """Returns the options that are set, named as in the file."""
        written: dict[str, Any] = msgspec.to_builtins(self.shape)
        return written | ({"files": msgspec.to_builtins(self.files)} if self.files else {})


class FolderPattern(NamedTuple):
    """A pattern to exclude from a folder's .kvnode.yml.

    spellings: the pattern, and then its shorter forms for the keys of a part of that folder.
    needs_match: each spelling is optional, but one of them must match.
    """

    folder: str
    spellings: list[bytes]
    needs_match: bool = False


@dataclass(frozen=True)
class ReadOptions:
    """All options of an import. `in_force` is their printed form.

    shape: for all files. Each file adds what the patterns of `root` and `folders` give it.
    only_layers_override: with `override`, a key that one file, or the tables of one layer, give
        twice is still an error.
    prune: the keys that the source lacks will be deleted.
    may_prune, may_override: whether the environment allows the caller to ask for that.
    check_row_count: gets the number of rows that a file declares, before they are read.
    checks_files: parse a file even if it is stored as one value.
    schema, schema_name: the validator of a JSON Schema or None, and where it is from.
    allow_encrypted: accept settings whose values are ciphertext.
    single_values: see `Layout`.
    exclude, folder_patterns: the patterns of the caller, and those of all files .kvnode.yml.
    environment, layers, max_deletes, cluster_id, root: an environment's name and its options.
    folders: for each source folder and each named file's folder, the patterns of the .kvnode.yml
        files above it, and last its own options.
    links: those that led to all these files. Check them after the last file of data is read.
    """

    prefix: bytes
    record_bytes_max: int = REQUEST_BYTES_DEFAULT
    progress: Progress = no_progress
    shape: Shape = NO_OPTIONS
    override: bool = False
    only_layers_override: bool = False
    prune: bool = False
    may_prune: bool = True
    may_override: bool = True
    skip_existing: bool = False
    skip_invalid: bool = False
    check_row_count: Callable[[int], None] | None = None
    checks_files: bool = False
    schema: Any = None
    schema_name: str = ""
    allow_encrypted: bool = True
    single_values: frozenset[bytes] = frozenset()
    exclude: tuple[bytes, ...] = ()
    folder_patterns: tuple[FolderPattern, ...] = ()
    environment: str = ""
    layers: tuple[str, ...] = ()
    max_deletes: int | str | None = None
    cluster_id: int | None = None
    root: Options | None = None
    folders: Mapping[str, tuple[Options, ...]] = field(default_factory=dict)
    links: tuple[SourceLinks, ...] = ()

    @property
    def own_exclude(self) -> tuple[bytes, ...]:
        """All spellings of `folder_patterns`."""
        return tuple(each for pattern in self.folder_patterns for each in pattern.spellings)

    @property
    def remove_or_override(self) -> str:
        """The advice for a key that is given twice."""
        way = "--override" if self.may_override else "`override: true` in the environment"
        return f"remove one, or let the later one win with {way}"

    def exclusions(self) -> Exclusions:
        """Returns all patterns to exclude. None of them has noted a match yet."""
        return Exclusions(self.prefix, self.exclude + self.own_exclude)

    def in_force(self) -> dict[str, Any]:
        """Returns the options that are set, named as in .kvnode.yml or as flags."""
        for_all = msgspec.structs.replace(self.shape, exclude=())
        of_folders = (each for folder in self.folders.values() for each in folder)
        options = {
            "environment": self.environment or None,
            "cluster-id": self.cluster_id and f"{self.cluster_id:x}",
            "prefix": self.prefix.decode(errors="backslashreplace") or None,
            "prune": self.prune or None,
            "skip-existing": self.skip_existing or None,
            "exclude": [each.decode(errors="backslashreplace") for each in self.exclusions().bare],
            "override": "between layers" if self.only_layers_override else self.override or None,
            "schema": self.schema_name or None,
            "layers": [*self.layers],
            "max-deletes": self.max_deletes,
            **Options(for_all, self.root.files if self.root else {}).as_written(),
            "options-of-layers": {
                each.path: written for each in of_folders if (written := each.as_written())
            },
        }
        return {name: value for name, value in options.items() if value not in (None, [], {})}

    @cached_property
    def layout(self) -> Layout:
        """How settings become keys."""
        shape = self.shape
        codec = Codec(self.prefix, bool(shape.exact), shape.lists or "json")
        return Layout(codec, shape.json_depth, shape.empty_map, self.single_values)


class Files:
    """A source that consists of files and directories. The path "-" is standard input.

    format: jsonl, csv, parquet, yaml, json, toml, ini, env, properties, files, consul or etcdctl.
        By default, each file's extension and content decide. Tables and JSONL may be compressed
        with gzip. The format `files` never decompresses.
    strip_newline: for the format `files`, drop one newline at the end of each value.
    allow_encrypted: read encrypted files and values, and pointers such as those of Git LFS, as
        they are.
    allow_links: follow links that lead out of the source.

    The other options shape the keys. A file .kvnode.yml in the source directory may set them too.

    exact: store each value as JSON, and escape ~ and / in names as ~0 and ~1. With the same option,
        `export` and `Mirror.nested` then return the data unchanged.
    lists: "json" makes a list one value, which is the default. "numbered" gives each item a key.
        So does "padded", but with numbers of equal width, so that the keys sort as the items do.
    json_depth: a map or list that is this deep in its document becomes one JSON value.
    file_names: False leaves the names of files and folders out of the keys.
    empty_map: the value of an empty map, instead of {}.
    documents: the documents to read from a multi-document file: "all", or a list of numbers from
        1 and names of Spring's profiles. A name also selects the documents without a profile.
    key_template: read CSV, Parquet, JSONL and JSON arrays as tables, and build each row's key from
        its fields, as in "{region}/{sku}". The value is the row as JSON.
    value_field: store only this field of each row, as for a sheet of names and values.
    encoding: that of tables, INI, env and properties files without a byte order mark, such as
        "windows-1252". The default is UTF-8.
    inline_comments: in INI files, ` ;` and ` #` start a comment.
    ignore: gitignore patterns of files and folders to leave out. One that starts with a name must
        match a file, unless it is written as in "optional:local.yml".
    """

    def __init__(
        self,
        *paths: PathName,
        format: str | None = None,
        strip_newline: bool = False,
        allow_encrypted: bool = False,
        allow_links: bool = False,
        exact: bool | None = None,
        lists: str | None = None,
        json_depth: int | None = None,
        file_names: bool | None = None,
        empty_map: str | None = None,
        documents: str | list[int | str] | None = None,
        key_template: str | None = None,
        value_field: str | None = None,
        encoding: str | None = None,
        inline_comments: bool | None = None,
        ignore: str | Iterable[str] = (),
    ) -> None:
        check_switches(
            strip_newline=strip_newline, allow_encrypted=allow_encrypted, allow_links=allow_links
        )
        python_data.check_paths(paths)
        self.paths = [os.fspath(path) for path in paths]
        self.format = format
        self.strip_newline = strip_newline
        self.allow_encrypted = allow_encrypted
        self.allow_links = allow_links
        self.shape = make_shape(
            {
                "exact": exact,
                "lists": lists,
                "json-depth": json_depth,
                "file-names": file_names,
                "empty-map": empty_map,
                "documents": documents,
                "key-template": key_template,
                "value-field": value_field,
                "encoding": encoding,
                "inline-comments": inline_comments,
                "ignore": [ignore] if isinstance(ignore, str) else list(ignore),
            }
        )
        if format not in (None, *FORMATS):
            raise OptionError(f"unknown format {format}; use one of {', '.join(FORMATS)}")
        if strip_newline and format != "files":
            raise OptionError("--strip-newline needs --format files")
        if self.paths.count(STDIN) > 1:
            raise OptionError("standard input (-) can be read only once")
