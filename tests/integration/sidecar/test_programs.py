"""How `exec` and `render` start the application's programs."""

import os
import subprocess
import sys
from pathlib import Path

from tests.integration.pipeline.store import StoreUnderTest


def test_a_rendered_script_can_be_its_own_reload(store: StoreUnderTest) -> None:
    store.put({"/app/a": "1"})
    Path("in.j2").write_text('echo {{ key("a") }} > ran\n')
    store.run("render in.j2 ./rules.sh --prefix /app --mode 700 --reload {file}")
    assert Path("ran").read_text() == "1\n"


def test_exec_leaves_pythonpath_to_the_program(store: StoreUnderTest) -> None:
    store.put({"/app/a": "1"})
    Path("app").mkdir()
    for module in ("logging", "json", "zmq"):
        Path(f"app/{module}.py").write_text("raise SystemExit(9)\n")
    environment = os.environ | {"PYTHONPATH": "app"}
    command = [Path(sys.executable).with_name("kvnode"), "exec", "--prefix", "/app", "--"]
    printed = subprocess.check_output([*command, "printenv", "A", "PYTHONPATH"], env=environment)
    assert printed == b"1\napp\n"
