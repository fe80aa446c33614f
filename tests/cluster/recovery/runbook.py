"""The outage guide, and the shell blocks of each of its sections."""

import re
import textwrap

from tests.support.paths import ROOT

PAGE = (ROOT / "docs/guides/operations.md").read_text()
BLOCKS = {
    section.partition("\n")[0]: [
        textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    ]
    for section in re.split(r"^##? ", PAGE, flags=re.MULTILINE)[1:]
}
