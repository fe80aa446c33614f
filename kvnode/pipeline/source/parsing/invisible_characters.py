"""Refuses the characters in a name that its author can't see, such as a zero-width space.

They come from pasted text, and from concatenated files. The key then looks right, but no program
finds it. Most of them are format characters, Unicode's category Cf. Some scripts and emoji are
spelled with such characters, so those don't count where they are needed. The others are control
characters (Cc), and spaces such as U+00A0 (Zs) at either end of a name.
"""

import re
from unicodedata import category

from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tree import MAP, Parsed, children

# The blocks of the scripts that join or stack their letters, such as Arabic and those of India.
_JOINING = (
    r"\u0590-\u109f\u1700-\u1c4f\u2d30-\u2d7f\ua800-\uabff\ufb1d-\ufdff\ufe70-\ufefc"
    r"\U00010a00-\U00011fff\U0001e900-\U0001e95f"
)
_EMOJI = r"\u2190-\u2bff\ufe0f\U0001f000-\U0001faff"
# The `re` module compiles this on first use, which most imports never reach.
_NEEDED = rf"""(?x)
    (?<=[\w{_JOINING}]) [\u200c\u200d\u180e]{{1,3}} (?=[{_JOINING}])  # joiners inside a word
    | (?<=[{_JOINING}]) \u200d           # a joiner changes the shape of a word's last letter
    | (?<=[{_JOINING}]) (?<!\w) \u200c   # so does a non-joiner after a mark, such as a virama
    | (?<=[{_EMOJI}]) \u200d (?=[{_EMOJI}])
    | (?<=\U0001f3f4) [\U000e0030-\U000e007a]{{3,7}} \U000e007f        # the flag of a region
    | [\u0600-\u0605\u06dd\u070f\u0890\u0891\u08e2\U000110bd\U000110cd]  # these are visible
    | (?<=[\U00013000-\U0001343f]) [\U00013430-\U0001343f]             # arranges hieroglyphs
"""


def check_name(name: str, line: int, text: str) -> None:
    """Raises FormatError if a name has a needless invisible character that is also in `text`.

    An escape such as \\u200b is visible, so its author has meant that character.
    """
    found = [char for char in re.sub(_NEEDED, "", name) if category(char) in ("Cf", "Cc")]
    found += [char for char in name[:1] + name[-1:] if category(char) == "Zs"]
    codes = [f"U+{ord(c):04X}" for c in dict.fromkeys(found) if c not in " \t\r\n" and c in text]
    if codes:
        raise FormatError(
            line,
            f"the name {name} has an invisible character ({', '.join(codes)}), "
            "so programs would not find it; remove that character",
        )


def check_names(parsed: Parsed, text: str) -> None:
    """Checks the names in all trees of a file. Errors: FormatError."""
    unusual = "".join(set(re.findall(r"[^\t\n\r -~]", text)))
    nodes = [] if unusual.isprintable() else parsed.roots[::-1]
    while nodes:
        node = nodes.pop()
        nodes += children(node)[::-1]
        for name, child in node.value.items() if node.kind is MAP else ():
            if not name.isprintable():
                check_name(name, parsed.line_of(child), unusual)
