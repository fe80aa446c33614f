"""The flags that choose an environment of .kvnode.yml, and what commands take from it."""

import os
from typing import TYPE_CHECKING, Any

from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag
from kvnode.cli.pipeline.flags import exclude_patterns

if TYPE_CHECKING:
    from kvnode.pipeline import Environment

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
    _NAME._replace(help="Take the prefix and the exclusions from this environment of .kvnode.yml"),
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


def prefix_and_exclusions(
    args: Args, prefix: bytes, environment: Environment | None
) -> dict[str, Any]:
    """Returns the arguments `prefix` and `exclude`. Errors: OptionError for a second prefix."""
    if environment is None:
        return {"prefix": prefix, "exclude": exclude_patterns(args)}
    environment.check_prefix(prefix)
    if environment.exclude:  # an error about a pattern names only the flag
        args.failure_notes.add("Note: --env adds the patterns of .kvnode.yml to --exclude")
    return {
        "prefix": environment.prefix,
        "exclude": [*exclude_patterns(args), *environment.exclude],
    }
