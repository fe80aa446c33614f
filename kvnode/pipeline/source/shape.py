"""The options that decide which keys a source's files become, such as how a list is stored.

They come from flags, and from the file .kvnode.yml in the source's folder. Whoever opens a pull
request can change that file, and CI then reads it. So it can hold only these options, and none of
them can reach outside the source or the prefix. The time that its patterns may take is limited for
the same reason.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from kvnode.base.extras import need
from kvnode.pipeline.errors import OptionError, PipelineError
from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.pattern_limits import check_size, with_time_limit

OPTIONS_FILE = ".kvnode.yml"


class Shape(msgspec.Struct, rename="kebab", forbid_unknown_fields=True, frozen=True):
    """`Files` describes the fields. None means that an option is not set."""

    exact: bool | None = None
    lists: Literal["json", "numbered", "padded"] | None = None
    json_depth: Annotated[int, msgspec.Meta(ge=0)] | None = None
    file_names: bool | None = None
    empty_map: str | None = None
    documents: Literal["all"] | tuple[Annotated[int, msgspec.Meta(ge=1)], ...] | None = None
    key_template: str | None = None
    ignore: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()  # as for `plan`; only OPTIONS_FILE sets it

    def check(self) -> None:
        """Raises OptionError if the options contradict each other."""
        if self.exact and self.empty_map is not None:
            raise OptionError("--empty-map changes a value, so it can't be used with --exact")


NO_OPTIONS = Shape()


def make_shape(options: Any) -> Shape:
    """Checks options that are named as in the file. Errors: PipelineError."""
    try:
        shape = msgspec.convert(options, Shape)
    except msgspec.ValidationError as error:
        known = ", ".join(Shape.__struct_encode_fields__)
        raise OptionError(f"invalid option: {error} (the options are {known})") from None
    if shape.documents == ():
        raise OptionError("invalid option: documents must name at least one")
    if shape.key_template is not None:
        KeyTemplate(shape.key_template)  # checks the syntax
    ignore_matcher(shape.ignore)  # checks the patterns
    check_size(shape.exclude, "exclude")
    Exclusions(b"", shape.exclude)  # checks the syntax
    return shape


def combine(first: Shape, second: Shape) -> Shape:
    """Returns the options of both, except their patterns. Errors: PipelineError."""
    options = {}
    for field in msgspec.structs.fields(Shape):
        first_value, second_value = getattr(first, field.name), getattr(second, field.name)
        if field.name not in ("ignore", "exclude") and second_value is not None:
            if first_value not in (None, second_value):
                raise PipelineError(
                    f"{field.encode_name} is set differently by a flag or another "
                    f"{OPTIONS_FILE}; remove one"
                )
            options[field.name] = second_value
    return msgspec.structs.replace(first, **options)


def ignore_pattern(path: str) -> str:
    """Returns a pattern for one path below a source folder. It has ? for each special character."""
    return "/" + re.sub(r"[^\w./=+-]", "?", path)


def ignore_matcher(patterns: tuple[str, ...]) -> Callable[[str], bool]:
    """Returns a test for paths below a source folder. Errors, also of the test: PipelineError."""
    if not patterns:
        return lambda _: False
    need("import", "pathspec", "ignoring files")
    from pathspec import GitIgnoreSpec

    check_size(patterns, "ignore")
    try:
        spec = GitIgnoreSpec.from_lines(patterns)
    except (ValueError, re.error) as error:
        raise OptionError(f"invalid pattern to ignore: {error}") from None
    return with_time_limit(spec.match_file, "the patterns to ignore")
