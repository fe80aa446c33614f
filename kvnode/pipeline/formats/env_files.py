"""Reads and writes env files.

Outside single quotes, `${NAME}` is the value that the same file gave NAME earlier. The environment
is never read. Each part of `cat a.env b.env` may start with a byte order mark (BOM), so a BOM is
skipped at the start of any line that continues no value.
"""

import io
import re
from collections.abc import Iterable, Iterator

from dotenv.parser import Binding, parse_stream

from kvnode.base.errors import CallerError
from kvnode.client.recipes.key_codec import Codec, Entry
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.formats.reading import FormatError, line_at, without_padding
from kvnode.pipeline.formats.tree import MAP, UNTYPED, Input, Node, Parsed
from kvnode.sidecar.variables import as_variables

_LEADING_BOMS = re.compile(r"\ufeff(?<![^\r\n]\ufeff)\ufeff*+")
"""BOMs at the start of a line. The search is fastest if the pattern starts with a character."""
_QUOTED = re.compile(r"""[^=]*+=[^\S\r\n]*+['"]""")
_SINGLE_QUOTED = re.compile(r"[^=]*=[^\S\r\n]*'((?:\\.|[^'\\])*+)'", re.DOTALL)
"""In such a value, the parser turns two backslashes into one. Shells, Compose and Node don't."""
_REFERENCE = re.compile(r"(?<![\\$])\$\{([\w.]+)\}|\$\{")
"""Group 1 is the name. Programs disagree on the other forms, such as ${A:-b}, $${A} and \\${A}."""
_NO_NAME = re.compile(r'[;$]|//|.*"')  # another language's comment, variable or quotes
_NEEDS_NO_QUOTES = re.compile(rb"[a-zA-Z0-9_@%+=:,./-]*")  # with \w, it would be much slower
_NOT_ENV = "a name has no quotes and no $ before it, and a comment starts with #"
_UNKNOWN_REFERENCE = (
    "${...} must be only a name that an earlier line of this file has set; "
    "to keep the text as it is, put the value in single quotes"
)


def parse(source: Input) -> Parsed:
    """Errors: FormatError."""
    whole = source.text
    if whole.count("\r\n") == whole.count("\n"):  # saved on Windows, so no CR is data
        whole = whole.replace("\r\n", "\n")
    blanked = _LEADING_BOMS.sub(lambda boms: " " * len(boms[0]), whole)
    if spaces := re.search(r"[^\S\r\n]{500}", blanked):  # the parser would take quadratic time
        raise FormatError(line_at(whole, spaces.start()), "500 or more spaces in a row")
    entries: dict[str, Node] = {}
    parsed = Parsed()

    def look_up(reference: re.Match[str]) -> str:
        earlier: str = entries[reference[1]].value
        source.allowance.charge(len(earlier), line)
        return earlier

    bindings = parse_stream(io.StringIO(blanked))
    for binding in bindings if blanked == whole else _with_boms_in_values(bindings, whole):
        name, value, (text, line), is_error = binding
        line += text.removesuffix(text.lstrip()).count("\n")  # it includes earlier blank lines
        if name is None or value is None:
            if is_error or name is not None:
                reason = "expected NAME=VALUE; check the = and the quotes"
                parsed.invalid.append(FormatError(line, reason, text))
            continue
        if _NO_NAME.match(name):
            parsed.invalid.append(FormatError(line, _NOT_ENV, text))
            continue
        if not _QUOTED.match(text):
            value = without_padding(value)
        uses: tuple[str, ...] = ()
        if quoted := _SINGLE_QUOTED.match(text):
            value = quoted[1].replace("\\'", "'")
        elif "${" in value and not source.syntax_only:
            uses = tuple(dict.fromkeys(_REFERENCE.findall(value)))
            try:
                value = _REFERENCE.sub(look_up, value)
            except KeyError:
                parsed.invalid.append(FormatError(line, _UNKNOWN_REFERENCE, text))
                continue
        parsed.put(entries, name, Node(UNTYPED, value, source.file, line, uses=uses))
    if entries:
        parsed.roots.append(Node(MAP, entries, source.file, line=1))
    return parsed


def _with_boms_in_values(bindings: Iterable[Binding], whole: str) -> Iterator[Binding]:
    """Restores the BOMs inside quotes. `bindings` are those of `whole` with spaces for its BOMs.

    Only the parser knows which lines continue a quoted value. So each binding that had a BOM after
    its first word is parsed again, from the real text.
    """
    end = 0
    for binding in bindings:
        blanked, line = binding.original
        end += len(blanked)
        indent = len(blanked) - len(blanked.lstrip())
        real = blanked[:indent] + whole[end - len(blanked) + indent : end]
        if real != blanked:
            binding = next(parse_stream(io.StringIO(real)))
            binding = binding._replace(original=binding.original._replace(line=line))
        yield binding


def encode_env(
    entries: Iterable[Entry], codec: Codec, allow: Iterable[str], keep_names: bool
) -> bytes:
    """Encodes the variables that `kvnode exec` would set. Errors: PipelineError."""
    try:
        variables = as_variables(codec.prefix, map(codec.as_text, entries), allow, keep_names)
    except CallerError as error:
        raise PipelineError(str(error)) from None
    # Only a kept name can have other characters. A shell would run its line as a command.
    if keep_names and (name := next(filter(re.compile(rb"\W").search, variables), None)):
        raise PipelineError(
            f"a shell can't set {name.decode()}; use `kvnode exec`, or --exclude its key"
        )
    return b"".join(b"%s=%s\n" % (name, _quote(name, value)) for name, value in variables.items())


def _quote(name: bytes, value: bytes) -> bytes:
    """Quotes a value so that a shell and the parser of .env both read it back.

    Single quotes are best, because a shell expands nothing in them. But they can't hold a single
    quote, and the parser treats a doubled or final backslash as an escape. Double quotes can hold
    those, but there a shell expands $ and `. A value with both kinds is refused.
    """
    if _NEEDS_NO_QUOTES.fullmatch(value):
        return value
    if not re.search(rb"'|\\\\|\\\Z", value):
        return b"'%s'" % value
    if not re.search(rb"[$`]", value):
        return b'"%s"' % re.sub(rb'["\\]', rb"\\\g<0>", value)
    raise PipelineError(
        f"the value of {name.decode()} has $ or ` as well as a quote or a backslash, and readers "
        "of env files disagree about that; use `kvnode exec`, or --exclude its key"
    )
