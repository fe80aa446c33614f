"""An *environment* is a named source in .kvnode.yml, together with the prefix that it belongs to.

The file may come from an untrusted pull request, and the caller's options from a trusted job.

Invariants:
  1. Each path in the file stays below the file's directory and outside .git, also through links.
  2. The file never replaces an option of the caller. If both set one, they must agree. Only their
     patterns and their limits on deletes may differ, and then all of them apply.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from kvnode.base.errors import command_line_text
from kvnode.client.messages import Data, as_folder
from kvnode.pipeline.errors import OptionError, PipelineError, SourceError, one_line, place
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.finding.listing import Root
from kvnode.pipeline.source.finding.search import FileFinder, unreadable
from kvnode.pipeline.source.options import OPTIONS_FILE, STDIN, Files, PathName, combine
from kvnode.pipeline.source.options_file import Options, OptionsFile, read_options
from kvnode.pipeline.source.schema import Schema


class Arguments(NamedTuple):
    """The arguments of `plan` that an environment can set too."""

    prefix: bytes
    prune: bool
    override: bool
    schema: Schema | None


class Environment:
    """A source that a file .kvnode.yml names under `environments`. Creating it reads that file.

    `plan` and `validate` take the layers, the prefix and the options from it. An argument that
    contradicts it is an OptionError. Patterns to exclude add up, and each limit on deletes applies.

    name: its name in the file.
    directory: the directory of the file.
    options: further options of `Files`, such as `allow_encrypted`.

    Pass these two attributes to `export`, `plan_revert` and `plan_rollback`:

    prefix: the prefix, with a final slash.
    exclude: the patterns to exclude, including those in the .kvnode.yml of a layer.

    Errors: OptionError if the file or the name is missing, SourceError if the file is not valid.
    """

    def __init__(self, name: str, directory: PathName = ".", **options: Any) -> None:
        directory = os.fspath(directory)
        finder = FileFinder([], takes_all=False, any_links=bool(options.get("allow_links")))
        environments = _read_file(directory, finder).environments
        path = _join(directory, OPTIONS_FILE)
        if name not in environments:
            known = ", ".join(environments)
            raise OptionError(
                one_line(f"{place(path)} has no environment {name!r}; it has {known}")
            )
        publication, own_options = environments[name]
        with _as_problem_of(path):
            layers = [_confined(directory, layer) for layer in publication.layers]
            self._schema = publication.schema and _confined(directory, publication.schema)
        self._publication = publication
        self._layer_options = dict(_read_layer_options(directory, publication.layers))
        shapes = [each.shape for each in (own_options, *self._layer_options.values())]

        self.name = name
        self.prefix: bytes = as_folder(publication.prefix)
        self.exclude: list[str] = [pattern for shape in shapes for pattern in shape.exclude]
        self.max_deletes = publication.max_deletes
        self.files = Files(*layers, **options)
        self.shape = combine(self.files.shape, *shapes)
        self.root = Root(directory, own_options, finder.links)

    def __repr__(self) -> str:
        return f"<Environment {self.name} for {printable(self.prefix)}>"

    def check_prefix(self, given: Data) -> None:
        """Raises OptionError if the caller has given another prefix."""
        if given and as_folder(given) != self.prefix:
            raise self._contradiction("--prefix", f"prefix: {printable(self.prefix)}")

    def arguments(
        self, prefix: Data, prune: bool | None, override: bool | None, schema: Schema | None
    ) -> Arguments:
        """Adds the caller's arguments. None means that one is not given. Errors: OptionError."""
        own = self._publication
        self.check_prefix(prefix)
        if schema is not None and self._schema and not _is_same_file(schema, self._schema):
            raise self._contradiction("--schema", f"schema: {own.schema}")
        return Arguments(
            self.prefix,
            self._switch("prune", prune, own.prune, default=False),
            self._switch("override", override, own.override, default=len(own.layers) > 1),
            self._schema if schema is None else schema,
        )

    def in_force(self, arguments: Arguments, exclude: list[bytes]) -> dict[str, Any]:
        """Returns those options of a plan that are set, named as in the file."""
        schema = arguments.schema
        ignore = [*self.root.options.shape.ignore, *self.files.shape.ignore]
        options = {
            "environment": self.name,
            "prefix": self.prefix.decode(),
            "layers": [*self._publication.layers],
            "override": arguments.override,
            "prune": arguments.prune,
            "max-deletes": self.max_deletes,
            "schema": "(given as data)" if isinstance(schema, Mapping) else schema and str(schema),
            **self.root.options._replace(shape=self.shape).as_written(),
            "exclude": [*map(os.fsdecode, dict.fromkeys(exclude))],
            "ignore": ignore,
            "options-of-layers": {
                path: options.as_written() for path, options in self._layer_options.items()
            },
        }
        return {name: value for name, value in options.items() if value not in (None, [], {})}

    def _switch(self, name: str, given: bool | None, own: bool | None, default: bool) -> bool:
        if own is None:
            return default if given is None else given
        if given not in (None, own):
            raise self._contradiction(f"the given `{name}`", f"{name}: {str(own).lower()}")
        return own

    def _contradiction(self, option: str, setting: str) -> OptionError:
        path = place(_join(self.root.directory, OPTIONS_FILE))
        return OptionError(
            f"{option} contradicts {path}, where the environment {self.name} has "
            f"`{one_line(setting)}`; check which of them is right"
        )


def environment_names(directory: PathName = ".", *, allow_links: bool = False) -> list[str]:
    """Returns the names of the environments in a directory's .kvnode.yml, in the file's order.

    allow_links: as for `Files`.
    Errors: OptionError if there is none, SourceError if the file is not valid.
    """
    finder = FileFinder([], takes_all=False, any_links=allow_links)
    return [*_read_file(os.fspath(directory), finder).environments]


def _read_file(directory: str, finder: FileFinder) -> OptionsFile:
    if not directory:
        raise OptionError("--env-dir is empty, as from a variable that is not set")
    path = _join(directory, OPTIONS_FILE)
    # A pull request can replace the directory itself with a link.
    if finder.admit_named_path(directory):
        finder.check_options_name(directory)
        finder.links.record(path)
    if finder.problems:
        raise SourceError(finder.problems)
    if not os.path.lexists(path):
        raise OptionError(f"there is no {place(path)}; name its directory with --env-dir")
    with _as_problem_of(path):
        file = read_options(_confined(directory, OPTIONS_FILE))
    if not file.environments:
        raise OptionError(f"{place(path)} names no environments")
    return file


def _read_layer_options(directory: str, layers: tuple[str, ...]) -> Iterator[tuple[str, Options]]:
    """Yields the options of each layer's own file, with its path below the directory."""
    for layer in layers:
        folder = layer if os.path.isdir(_join(directory, layer)) else os.path.dirname(layer)
        name = os.path.normpath(os.path.join(folder, OPTIONS_FILE))
        path = _join(directory, name)
        if name != OPTIONS_FILE and os.path.lexists(path):
            with _as_problem_of(path):
                options = read_options(_confined(directory, name)).options
            yield name, options


def _join(directory: str, name: str) -> str:
    """Leaves out a needless ./ at the start. A layer named - is a file, and not standard input."""
    return name if directory == os.curdir and name != STDIN else os.path.join(directory, name)


def _confined(directory: str, name: str) -> str:
    """Returns the path of a name in the file. Errors: PipelineError if it leads elsewhere."""
    path = _join(directory, name)
    top, target = Path(os.path.realpath(directory)), Path(os.path.realpath(path))
    is_written_below = not os.path.isabs(name) and os.pardir not in PurePath(name).parts
    is_below = target.is_relative_to(top) and ".git" not in target.relative_to(top).parts
    if not (is_written_below and is_below):
        raise PipelineError(
            f"{name} must be a relative path that stays below {place(directory)} and outside .git, "
            "also through links; move what it names there"
        )
    return path


def _is_same_file(schema: Schema, path: str) -> bool:
    return not isinstance(schema, Mapping) and os.path.realpath(schema) == os.path.realpath(path)


@contextmanager
def _as_problem_of(path: str) -> Iterator[None]:
    try:
        yield
    except (PipelineError, OSError) as error:
        raise SourceError([unreadable(path, command_line_text(error))]) from None
