"""Makes an error name the arguments of Python where the command line has flags.

Each message is written once, with flags. A program then reads `max_deletes=3` where the user of a
command reads `--max-deletes 3`. Commands in backticks and the flags of the node stay as they are.
"""

import re
import shlex

_ARGUMENTS = {
    "--allow": "allow=",
    "--allow-empty": "allow_empty_source=True",
    "--allow-encrypted": "Files(allow_encrypted=True)",
    "--allow-links": "Files(allow_links=True)",
    "--archive": "archive=, or as the client",
    "--at": "to=",
    "--documents": "Files(documents=)",
    "--empty-map": "Files(empty_map=)",
    "--encoding": "Files(encoding=)",
    "--endpoints and the context": "the client's endpoints",
    "--env": "Environment(name=)",
    "--env-dir": "Environment(directory=)",
    "--exact": "exact=True",
    "--exclude": "exclude=",
    "--format": "format=",
    "--ignore": "Files(ignore=)",
    "--inline-comments": "Files(inline_comments=True)",
    "--json-depth": "json_depth=",
    "--keep-names": "keep_names=True",
    "--key-template": "Files(key_template=)",
    "--lists": "lists=",
    "--max-deletes": "max_deletes=",
    "--max-rate": "max_rate=",
    "--max-record-bytes": "max_record_bytes=",
    "--no-atomic": "atomic=False",
    "--on-error skip": "skip_invalid=True",
    "--output": "output=",
    "--override": "override=True",
    "--prefix": "prefix=",
    "--prune": "prune=True",
    "--rejects": "save_skipped()",
    "--save": "save()",
    "--schema": "schema=",
    "--since": "since=",
    "--strip-newline": "strip_newline=True",
    "--timeline": "timeline=",
    "--until": "until=",
    "--value-field": "Files(value_field=)",
}
_FLAG = re.compile(
    r"`[^`\n]*`|(?<![^\s(])(?P<flag>" + "|".join(_ARGUMENTS) + r")(?![\w-])"
    # A value is a number, a quoted text, a path, a variable or a format. Other words are prose.
    r"""(?: (?P<value>[0-9]{1,20}\b|'[^'\n]*'(?:"'"'[^'\n]*')*+|/[\w./=+-]*|[A-Z_][A-Z0-9_]+\b"""
    r"|(?:jsonl?|env|files|consul|etcdctl|windows-1252|[Vv]alue)\b))?"
)


def with_argument_names(text: str, of_source: bool = False) -> str:
    """Replaces the flags in a message. `of_source` says that --format is that of `Files`."""
    arguments = _ARGUMENTS | ({"--format": "Files(format=)"} if of_source else {})

    def replace(match: re.Match[str]) -> str:
        flag, value = match.group("flag", "value")
        if not flag:
            return match[0]
        if not value:
            return arguments[flag]
        literal = value if value.isdigit() else repr(shlex.split(value)[0])
        if flag == "--documents":
            literal = f"[{literal}]"
        return arguments[flag].replace("=", f"={literal}")

    return _FLAG.sub(replace, text)
