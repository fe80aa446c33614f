"""The flags that choose an environment of .kvnode.yml, and what commands take from it."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag
from kvnode.cli.output.stdio import report
from kvnode.cli.pipeline.flags import exclude_patterns

if TYPE_CHECKING:
    from kvnode.pipeline import Environment
    from kvnode.pipeline.scope import State

_DIRECTORY = Flag(
    "env-dir",
    "The directory whose .kvnode.yml names the environments  [the current one]",
    default=None,
    metavar="DIR",
)
_NAME = Flag(
    "env",
    "Take the layers, the prefix and the options from this environment of .kvnode.yml",
    default=None,
    metavar="NAME",
)
SOURCE_ENVIRONMENT_FLAGS = (_NAME, _DIRECTORY)
TARGET_ENVIRONMENT_FLAGS = (
    _NAME._replace(
        help="Take the prefix and the exclusions from this environment of .kvnode.yml; "
        "--prefix may name a folder inside it"
    ),
    _DIRECTORY,
)


def environment_directory(args: Args) -> str:
    """Returns the value of --env-dir, or its default."""
    return os.curdir if args.env_dir is None else str(args.env_dir)


def maybe_environment(args: Args, **file_options: Any) -> Environment | None:
    """Reads the environment of --env, if that is given. Errors: Fault, PipelineError."""
    from kvnode.pipeline import Environment

    if args.env is not None:
        return Environment(args.env, environment_directory(args), **file_options)
    if args.env_dir is not None:
        raise Fault("--env-dir needs --env", EXIT_ARGS, "name the environment with --env NAME")
    return None


@contextmanager
def without_allow_links() -> Iterator[None]:
    """Gives another remedy for a link, in a command that lacks --allow-links."""
    from kvnode.pipeline import OptionError, PipelineError
    from kvnode.pipeline.source.finding.search import ALLOW_LINKS

    try:
        yield
    except PipelineError as error:
        if ALLOW_LINKS not in error.flag_text:
            raise
        text = error.flag_text.replace(ALLOW_LINKS, "name its target, or replace it with a copy")
        raise (OptionError if isinstance(error, OptionError) else PipelineError)(text) from None


def patterns_to_exclude(args: Args, prefix: bytes, *states: State) -> list[bytes]:
    """Returns the patterns of --exclude. Errors: PipelineError.

    Without --env, it adds those of the current directory's environments for these keys.
    states: the store, and any other state of it that the command reads.
    """
    from kvnode.pipeline import Environment
    from kvnode.pipeline.scope import environments_of, patterns_of

    patterns = exclude_patterns(args)
    allow_links = getattr(args, "allow_links", False)  # only `diff` and `import` have that flag
    for name in environments_of(prefix, states[0][0], allow_links) if args.env is None else ():
        note = f"Note: the exclusions of the environment {name} in .kvnode.yml apply"
        args.failure_notes.add(note)
        own = patterns_of(Environment(name, allow_links=allow_links), prefix, *states)
        args.failure_notes.remove(note)
        if own:
            report(note)
        patterns += own
    return patterns
