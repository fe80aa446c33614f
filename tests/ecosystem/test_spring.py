"""Real Spring Boot gets the same settings from the store as from its own files.

The commands are those of docs/guides/configure-applications.md#configure-spring-boot.
"""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.ecosystem.targets import SINGLE, Target
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/guides/configure-applications.md").read_text()
GUIDE = PAGE.partition("\n## Configure Spring Boot\n")[2]
JAR = "java -jar shop.jar"


@pytest.mark.parametrize("server", SINGLE, indirect=True)
def test_the_recipe(server: Target, tmp_path: Path) -> None:
    def run(script: str) -> str:
        printed = programs.build(["sh", "-ec", script.replace(JAR, shop)], tmp_path, variables)
        return printed.splitlines()[-1]

    shop = shlex.join(need(programs.java, "spring", "Shop"))
    variables = os.environ | {
        "KVNODE_ENDPOINTS": server.urls,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    publish, with_variables, with_file = re.findall(r"^```sh\n(.*?)^```", GUIDE, re.S | re.M)

    expected = run(f"{JAR} --spring.config.location=examples/spring/ --spring.profiles.active=prod")
    assert expected.startswith("9090 Settings[admins=[alice, bob], maxItems=20, warehouses=[Ware")
    run(publish)
    assert run(with_variables) == expected

    run("kvnode put /shop/shop/labels/Cost-Center 7; kvnode put /eu/shop/admins/0 carol")
    assert run(with_file) == expected.replace("labels=null", "labels={Cost-Center=7}")
    layered = run(f"kvnode exec --prefix /shop/ --prefix /eu/ -- {JAR}")
    assert "admins=[carol], maxItems=20" in layered and "labels={cost.center=7}" in layered
