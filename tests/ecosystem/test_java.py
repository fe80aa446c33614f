"""Java's jetcd; see java/src. (Its own tests start their servers in containers.)"""

from collections.abc import Sequence
from typing import cast

from tests.ecosystem import programs
from tests.ecosystem.suite import need, run
from tests.ecosystem.targets import Target


def test_jetcd(server: Target) -> None:
    command = cast(Sequence[str], need(programs.java, "java", "Suite"))
    run("java jetcd 0.8.7", server.name, [*command, server.urls], cases_min=17)
