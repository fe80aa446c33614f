"""Matches paths by the rules of .gitignore, and decides which ones to leave out.

As in git, each path is matched by itself, and the last matching pattern decides. The caller does
not enter a folder that is ignored. pathspec also lets a pattern match through a path's parents, so
with it `env/**` ignores the folder env, and `!env/prod.yml` has no effect.
"""

import re
from collections.abc import Sequence

from kvnode.pipeline.errors import OptionError, one_line
from kvnode.pipeline.pattern_limits import check_size, with_time_limit
from kvnode.pipeline.selection import OPTIONAL

_TOKEN = re.compile(
    r"""(?sx) (?P<folders> (?<![^/]) \*\*+ / ) | (?P<rest> (?<![^/]) \*\*+ \Z ) | (?P<name> \*+ )
    | (?P<one> \? ) | \[ (?P<negated> [!^]?+ ) (?P<set> \]?+ (?: \[:\w+:\] | \\. | [^\]\\] )*+ ) \]
    | \\(?P<escaped> . ) | (?P<invalid> [\[\\] ) | ."""
)
_WILDCARDS = {"folders": "(?:.*/)?", "rest": ".+", "name": "[^/]*", "one": "[^/]"}
_SET_MEMBER = re.compile(r"(?s)\[:(\w+):\]|\\?(.)(?:-\\?(.))?")
_CLASSES = {"alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "digit": "0-9", "lower": "a-z", "upper": "A-Z"}


class PathPatterns:
    """Patterns of paths, in which a folder ends with a slash. Errors of all methods: PipelineError.

    purpose: completes "the patterns to" in an error.
    """

    def __init__(self, patterns: Sequence[str], purpose: str) -> None:
        check_size(patterns, purpose)
        bare = {text: text.removeprefix(OPTIONAL) for text in patterns}
        self._rules = [
            (text, _compile(bare[text], purpose)) for text in patterns if bare[text][:1] not in "#"
        ]
        self._matching = with_time_limit(self._find_matching, f"the patterns to {purpose}")

    def matching(self, path: str) -> list[str]:
        """Returns the patterns that match the path itself, in order."""
        return self._matching(path) if self._rules else []

    def matching_at_or_above(self, path: str) -> set[str]:
        """Returns the patterns that match the path or one of its folders."""
        folders = [path[: slash.end()] for slash in re.finditer("/", path)]
        return {pattern for each in (*folders, path) for pattern in self.matching(each)}

    def _find_matching(self, path: str) -> list[str]:
        marked = path[:-1] + "\0" if path.endswith("/") else path + "\1"
        return [text for text, rule in self._rules if rule.fullmatch(marked)]


class IgnoreRules:
    """The patterns for one folder. Errors, also of `ignores`: PipelineError.

    outer: the rules of folders above, each with what precedes a path for it. They decide if none
        of `patterns` matches.
    """

    def __init__(
        self, patterns: Sequence[str], outer: Sequence[tuple[IgnoreRules, str]] = ()
    ) -> None:
        self._patterns = PathPatterns([text.removeprefix(OPTIONAL) for text in patterns], "ignore")
        self._outer = outer
        self._used: set[str] = set()
        self.ignored: list[str] = []

    def ignores(self, path: str) -> bool:
        """`path` is below the folder. A folder's path ends with a slash."""
        is_ignored = False
        for rules, start in self._outer:  # each notes which of its patterns are used
            is_ignored |= rules.ignores(start + path)
        if matching := self._patterns.matching(path):
            self._used.update(matching)
            is_ignored = not matching[-1].startswith("!")
        if is_ignored:
            self.ignored.append(path)
        return is_ignored

    def has_used(self, pattern: str) -> bool:
        """Returns whether a pattern has matched, or is for a folder that another has ignored."""
        folders = tuple(path for path in self.ignored if path.endswith("/"))
        return pattern in self._used or pattern.lstrip("/").startswith(folders)


def _compile(text: str, purpose: str) -> re.Pattern[str]:
    """The result matches a path that is followed by \\0 for a folder, or \\1 for a file."""
    pattern = re.sub(r"(\\.)| +\Z", r"\1", text.removeprefix("!"))
    end = "\0" if pattern.endswith("/") else "[\0\1]"
    pattern = pattern.removesuffix("/")
    start = "" if "/" in pattern else _WILDCARDS["folders"]
    try:
        return re.compile(start + _TOKEN.sub(_translate, pattern.removeprefix("/")) + end, re.S)
    except (re.error, KeyError) as error:
        reason = getattr(error, "msg", f"the classes are {', '.join(_CLASSES)}")
        raise OptionError(f"invalid pattern to {purpose}: {one_line(text)}: {reason}") from None


def _translate(token: re.Match[str]) -> str:
    if token["invalid"]:
        raise re.error("a bracket is not closed, or a backslash is at the end")
    if token["set"] is None:
        return _WILDCARDS.get(token.lastgroup or "") or re.escape(token["escaped"] or token[0])
    members = (
        _CLASSES[name] if name else "-".join(map(re.escape, filter(None, ends)))
        for name, *ends in _SET_MEMBER.findall(token["set"])
    )
    return f"(?!/)[{'^' if token['negated'] else ''}{''.join(members)}]"


def ignore_pattern(path: str) -> str:
    """Returns a pattern for one path below a source folder. It has ? for each special character."""
    return "/" + re.sub(r"[^\w./=+-]", "?", path)
