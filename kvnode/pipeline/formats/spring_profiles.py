"""Chooses among the documents of a file, by their numbers or their profiles.

Spring keeps profiles as the documents of one file. Each document names the profiles that it is
for, as in `spring.config.activate.on-profile: docker`. One that names none is for all of them.
"""

import re
from collections.abc import Iterator

from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, Node

_ACTIVATION = re.compile(
    r"spring\.(profiles|config\.activate\.on[-_]?(profile|(.*)))(\[\d+\])?", re.I
)
_ADDITION = re.compile(r"spring\.profiles\.(?:include|group\.(.+?))(\[\d+\])?", re.I)
_TERM = re.compile(r"!?(?!_)\w[\w.+@-]*+(?<![_.+@-])")
"""A profile, or its negation. Spring allows only these names, so ${ENV} and @env@ are none."""
_NO_PROFILE = (
    "this profile is empty, a placeholder or no valid name, so it is unknown whom the document is "
    "for; write the profile's name, or give --documents only numbers"
)


def choose_documents(
    roots: list[Node], choice: str | tuple[int | str, ...] | None
) -> tuple[list[Node], set[str]]:
    """Returns the documents to read, and the profiles that the file names. Errors: FormatError."""
    if choice is None and len(roots) > 1:
        raise FormatError(
            roots[1].line,
            f"another document follows the one in line {roots[0].line}; choose with --documents, "
            "such as --documents 1 or the name of a Spring profile, or use --format files",
        )
    if not roots or not isinstance(choice, tuple):
        return roots, set()
    numbers = [item for item in dict.fromkeys(choice) if isinstance(item, int)]
    profiles = {item for item in choice if isinstance(item, str)}
    if len(roots) == 1 and 1 in numbers:  # a folder may have such files beside the others
        numbers = [1]
    if max(numbers, default=0) > len(roots):
        raise FormatError(
            1, f"--documents names {max(numbers)}, but this file has only {len(roots)}"
        )
    named: set[str] = set()
    if profiles:
        for number, root in enumerate(roots, 1):
            conditions = [*_conditions(root)]
            named.update(term.lstrip("!") for terms in conditions for term in terms)
            if not conditions or any(
                all((term.lstrip("!") in profiles) != term.startswith("!") for term in terms)
                for terms in conditions
            ):
                numbers.append(number)
                named |= _check_additions(root, profiles)
        numbers = sorted(set(numbers))
    return [roots[number - 1] for number in numbers], named


def _conditions(root: Node) -> Iterator[list[str]]:
    """Yields ["a"] and ["b", "!c"] for a document whose profiles are `a | b & !c`."""
    for path, item in _spring_settings(root):
        if activation := _ACTIVATION.fullmatch(path):
            if not item.value or item.kind is NULL:
                raise FormatError(item.line, _NO_PROFILE)
            if activation[3] or not isinstance(item.value, str) or "(" in item.value:
                reason = "this condition is not supported, so give --documents only numbers"
                raise FormatError(item.line, reason)
            for alternative in re.split("[,|]", item.value):
                terms = [term.strip().replace("! ", "!") for term in alternative.split("&")]
                if not all(map(_TERM.fullmatch, terms)):
                    raise FormatError(item.line, _NO_PROFILE)
                yield terms


def _check_additions(root: Node, chosen: set[str]) -> set[str]:
    """Raises FormatError if `include` or a chosen group adds a profile that is not chosen.

    Other files may have documents for that profile, and they may have been read already.
    Returns the chosen profiles that these settings name.
    """
    named = set()
    for path, item in _spring_settings(root):
        addition = _ADDITION.fullmatch(path)
        if addition and item.value and (not addition[1] or addition[1] in chosen):
            added = set(str(item.value).replace(",", " ").split())
            if missing := ",".join(sorted(added - chosen)):
                reason = f"Spring would activate more profiles; add {missing} to --documents"
                raise FormatError(item.line, reason)
            named |= added | {addition[1]} & chosen
    return named


def _spring_settings(node: Node, path: str = "") -> Iterator[tuple[str, Node]]:
    """Yields each value, list's item or empty container below `spring`, with its dotted name."""
    if not node.value:
        yield path, node
    elif node.kind is MAP:
        for name, child in node.value.items():
            if path or name.startswith("spring"):
                yield from _spring_settings(child, f"{path}.{name}" if path else name)
    else:
        yield from ((path, item) for item in (node.value if node.kind is LIST else [node]))
