"""An *environment* is a named source in .kvnode.yml, together with the prefix that it belongs to.

The file may come from an untrusted pull request, and the caller's options from a trusted job.

Invariants:
  1. Each path in the file stays below the file's directory and outside .git, also through links.
  2. The file never replaces an option of the caller. If both set one, they must agree. Only their
     patterns and their limits on deletes may differ, and then all of them apply.
  3. No environment deletes the keys of another one in the file.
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
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.source.finding.listing import Root
from kvnode.pipeline.source.finding.search import FileFinder, unreadable
from kvnode.pipeline.source.options import OPTIONS_FILE, STDIN, Files, PathName, combine
from kvnode.pipeline.source.options_file import Options, OptionsFile, read_options
from kvnode.pipeline.source.schema import Schema


class Arguments(NamedTuple):
    """The arguments of `plan` that an environment can set too.

    only_layers_override: see `ReadOptions`.
    """

    prefix: bytes
    prune: bool
    override: bool
    schema: Schema | None
    only_layers_override: bool = False

    def in_force(self) -> dict[str, Any]:
        """Returns those that are set and concern the source, named as in .kvnode.yml."""
        schema = "(given as data)" if isinstance(self.schema, Mapping) else self.schema
        options = {
            "override": "between layers" if self.only_layers_override else self.override,
            "schema": schema and str(schema),
        }
        return {name: value for name, value in options.items() if value}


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

    Errors: OptionError if the file or the name is missing, or if the prefix contains that of
    another environment, and doesn't exclude it. SourceError if the file is not valid, or a layer
    is missing.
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
        _require_layers(layers)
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
        self._other_prefixes = {
            other: as_folder(each.prefix)
            for other, (each, _) in environments.items()
            if other != name
        }
        self._refuse_inner_prefixes()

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
        prune = self._switch("prune", prune, own.prune, default=False)
        if prune:
            self._refuse_shared_prefix()
        has_layers = len(own.layers) > 1
        return Arguments(
            self.prefix,
            prune,
            self._switch("override", override, own.override, default=has_layers),
            self._schema if schema is None else schema,
            only_layers_override=has_layers and override is None and own.override is None,
        )

    def in_force(self) -> dict[str, Any]:
        """Returns the options that are set, apart from `arguments`, named as in the file."""
        options = {
            "layers": [*self._publication.layers],
            "max-deletes": self.max_deletes,
            **self.root.options._replace(shape=self.shape).as_written(),
            "ignore": [*self.root.options.shape.ignore, *self.files.shape.ignore],
            "options-of-layers": {
                path: options.as_written() for path, options in self._layer_options.items()
            },
        }
        return {name: value for name, value in options.items() if value not in (None, [], {})}

    def _refuse_inner_prefixes(self) -> None:
        """Even without `prune`, a rollback would delete the keys of such an environment."""
        for other, prefix in self._other_prefixes.items():
            is_inside = prefix != self.prefix and prefix.startswith(self.prefix)
            # Only a pattern for the whole folder matches a key that nobody would write.
            if is_inside and prefix + b"\0/\0" not in Exclusions(self.prefix, self.exclude):
                folder = printable(prefix.removeprefix(self.prefix))
                raise OptionError(
                    f"the environment {other} has its prefix inside that of {self.name}, whose "
                    f"prune or rollback would delete its keys; change a prefix, or add "
                    f"`exclude: ['optional:{folder}**']` to {self.name}"
                )

    def _refuse_shared_prefix(self) -> None:
        for other, prefix in self._other_prefixes.items():
            if prefix == self.prefix:
                raise OptionError(
                    f"the environment {other} has the same prefix as {self.name}, whose prune "
                    "would delete its keys; change a prefix. If they are for different clusters, "
                    f"give each a directory with its own {OPTIONS_FILE}"
                )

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


def _require_layers(paths: list[str]) -> None:
    """Without a layer's own .kvnode.yml, an export or a rollback would take its excluded keys."""
    for path in paths:
        with _as_problem_of(path):
            if not (os.listdir(path) if os.path.isdir(path) else os.path.exists(path)):
                raise PipelineError(
                    "this layer is missing or empty; check it out or generate it, "
                    "or correct `layers`"
                )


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
