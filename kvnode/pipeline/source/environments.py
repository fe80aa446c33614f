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
from dataclasses import replace
from typing import Any

from kvnode.base.errors import command_line_text
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_folder
from kvnode.pipeline.errors import (
    OptionError,
    PipelineError,
    SourceError,
    check_when,
    one_line,
    place,
)
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source.finding.folder_options import check_confined, with_folder_options
from kvnode.pipeline.source.finding.search import FileFinder, unreadable
from kvnode.pipeline.source.options import OPTIONS_FILE, STDIN, Files, PathName, ReadOptions
from kvnode.pipeline.source.options_file import (
    SHOW_CLUSTER_ID,
    OptionsFile,
    Publication,
    read_options,
)
from kvnode.pipeline.source.schema import Schema, with_schema

_OTHER_CLUSTERS = (
    f"If they are for different clusters, give each its `cluster-id`; {SHOW_CLUSTER_ID}"
)


class Environment:
    """A source that a file .kvnode.yml names under `environments`. Creating it reads that file.

    `plan` and `validate` take the layers, the prefix and the options from it. An argument that
    contradicts it is an OptionError. Patterns to exclude add up, and each limit on deletes applies.
    `export`, `plan_revert` and `plan_rollback` take it as their `environment`. If it has a
    `cluster-id`, all of them raise PipelineError on another cluster, or on its backup archive.

    name: its name in the file.
    directory: the directory of the file.
    options: further options of `Files`, such as `allow_encrypted`.

    It has these attributes:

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
        self._path = _join(directory, OPTIONS_FILE)
        if name not in environments:
            known = ", ".join(environments)
            raise OptionError(
                one_line(f"{place(self._path)} has no environment {name!r}; it has {known}")
            )
        own, root = environments[name]
        with _as_problem_of(self._path):
            layers = [_confined(directory, layer) for layer in own.layers]
            self._schema = own.schema and _confined(directory, own.schema)
        _require_layers(layers)
        self._publication = own
        self._neighbours = {
            other: as_folder(each.prefix)
            for other, (each, _) in environments.items()
            if other != name and own.may_share_cluster(each)
        }

        self.name = name
        self.prefix: bytes = as_folder(own.prefix)
        self.files = Files(*layers, **options)
        stated = ReadOptions(
            self.prefix,
            environment=name,
            layers=own.layers,
            may_prune=own.prune is not False and self.prefix not in self._neighbours.values(),
            may_override=own.override is not False,
            max_deletes=own.max_deletes,
            cluster_id=own.cluster_id,
            root=root,
            links=(finder.links,),
        )
        self.options = with_folder_options(stated, self.files)
        self.exclude: list[str] = [*map(os.fsdecode, self.options.own_exclude)]
        self._refuse_inner_prefixes()

    def __repr__(self) -> str:
        return f"<Environment {self.name} for {printable(self.prefix)}>"

    def narrowed(self, prefix: Data) -> bytes:
        """Returns the caller's prefix, or else its own. Errors: OptionError if that is outside."""
        prefix = as_folder(prefix) or self.prefix
        if not prefix.startswith(self.prefix):
            raise self._other_prefix()
        return prefix

    def check_cluster(self, store: Client | RecordedPast, at: When = 0) -> None:
        """Raises PipelineError if it states another cluster. `at` is where an archive is read."""
        stated = self.options.cluster_id
        if stated is None:
            return
        if isinstance(store, RecordedPast):
            if (actual := store.cluster_id(check_when("revision", at))) != stated:
                raise PipelineError(
                    f"the environment {self.name} is for the cluster {stated:x}, but the backup is "
                    f"of the cluster {actual:x}; check --archive and --timeline. If a restore has "
                    "changed the ID since, give --prefix in place of --env"
                )
        elif (actual := store.store_identity().cluster_id) != stated:
            raise PipelineError(
                f"the environment {self.name} is for the cluster {stated:x}, but this one has the "
                f"ID {actual:x}; check --endpoints and the context. A restore can change a "
                f"cluster's ID; after one, correct `cluster-id` in {place(self._path)}"
            )

    def _refuse_inner_prefixes(self) -> None:
        """Even without `prune`, a rollback would delete the keys of such an environment."""
        for other, prefix in self._neighbours.items():
            is_inside = prefix != self.prefix and prefix.startswith(self.prefix)
            # Only a pattern for the whole folder matches a key that nobody would write.
            if is_inside and prefix + b"\0/\0" not in Exclusions(self.prefix, self.exclude):
                folder = printable(prefix.removeprefix(self.prefix))
                raise OptionError(
                    f"the environment {other} has its prefix inside that of {self.name}, whose "
                    f"prune or rollback would delete its keys; change a prefix, or add "
                    f"`exclude: ['optional:{folder}**']` to {self.name}. {_OTHER_CLUSTERS}"
                )

    def _refuse_shared_prefix(self) -> None:
        for other, prefix in self._neighbours.items():
            if prefix == self.prefix:
                raise OptionError(
                    f"the environment {other} has the same prefix as {self.name}, whose prune "
                    f"would delete its keys; change a prefix. {_OTHER_CLUSTERS}"
                )

    def _switch(self, name: str, given: bool | None, own: bool | None, default: bool) -> bool:
        if own is None:
            return default if given is None else given
        if given not in (None, own):
            raise self._contradiction(f"the given `{name}`", f"{name}: {str(own).lower()}")
        return own

    def _other_prefix(self) -> OptionError:
        return self._contradiction("--prefix", f"prefix: {printable(self.prefix)}")

    def _contradiction(self, option: str, setting: str) -> OptionError:
        return OptionError(
            f"{option} contradicts {place(self._path)}, where the environment {self.name} has "
            f"`{one_line(setting)}`; check which of them is right"
        )


def with_arguments(
    environment: Environment,
    prefix: Data,
    prune: bool | None,
    override: bool | None,
    schema: Schema | None,
) -> ReadOptions:
    """Returns its options with the caller's, where None means not given. Errors: PipelineError."""
    own = environment._publication
    if environment.narrowed(prefix) != environment.prefix:
        raise environment._other_prefix()
    if (
        schema is not None
        and environment._schema
        and not _is_same_file(schema, environment._schema)
    ):
        raise environment._contradiction("--schema", f"schema: {own.schema}")
    prune = environment._switch("prune", prune, own.prune, default=False)
    if prune:
        environment._refuse_shared_prefix()
    has_layers = len(own.layers) > 1
    options = replace(
        environment.options,
        prune=prune,
        override=environment._switch("override", override, own.override, default=has_layers),
        only_layers_override=has_layers and override is None and own.override is None,
    )
    return with_schema(options, environment._schema if schema is None else schema)


def environment_names(directory: PathName = ".", *, allow_links: bool = False) -> list[str]:
    """Returns the names of the environments in a directory's .kvnode.yml, in the file's order.

    allow_links: as for `Files`.
    Errors: OptionError if there is none, SourceError if the file is not valid.
    """
    finder = FileFinder([], takes_all=False, any_links=allow_links)
    return [*_read_file(os.fspath(directory), finder).environments]


def publications_here(allow_links: bool) -> dict[str, Publication]:
    """Returns the environments of the current directory, if it has any. Errors: SourceError."""
    if not os.path.lexists(OPTIONS_FILE):
        return {}
    with _as_problem_of(OPTIONS_FILE):
        file = read_options(OPTIONS_FILE if allow_links else _confined(os.curdir, OPTIONS_FILE))
    return {name: publication for name, (publication, _) in file.environments.items()}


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


def _join(directory: str, name: str) -> str:
    """Leaves out a needless ./ at the start. A layer named - is a file, and not standard input."""
    return name if directory == os.curdir and name != STDIN else os.path.join(directory, name)


def _confined(directory: str, name: str) -> str:
    """Returns the path of a name in the file. Errors: PipelineError if it leads elsewhere."""
    check_confined(directory, name)
    return _join(directory, name)


def _is_same_file(schema: Schema, path: str) -> bool:
    return not isinstance(schema, Mapping) and os.path.realpath(schema) == os.path.realpath(path)


@contextmanager
def _as_problem_of(path: str) -> Iterator[None]:
    try:
        yield
    except (PipelineError, OSError) as error:
        raise SourceError([unreadable(path, command_line_text(error))]) from None
