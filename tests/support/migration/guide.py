"""An operator who runs the shell blocks of the guides, and takes the steps that are in prose."""

import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.support.checkers.pages import shell_blocks
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

MIGRATION_GUIDE = shell_blocks((ROOT / "docs/guides/migrate-from-etcd.md").read_text(), depth=3)
ROLLBACK_GUIDE = shell_blocks((ROOT / "docs/guides/roll-back-to-etcd.md").read_text(), depth=3)
SETTINGS, SHELL = MIGRATION_GUIDE["1. Prepare"]
[STATUS] = MIGRATION_GUIDE["5. Run the shadow phase"]
[FINISH] = MIGRATION_GUIDE["6. Cut over"]
MEMBERS = "n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380"
FOLDER = "/var/lib/kvnode-move"
KVNODE_BIN = "/opt/kvnode/bin"
THIS_KVNODE = {KVNODE_BIN: str(Path(sys.executable).parent)}
STAND_INS = Path(__file__).parent
"""The folder with `systemctl`."""
MIGRATOR_STATUS = "systemctl status --full --lines=25 kvnode-migrator || true"
SECONDS_MAX = 300
TIMEOUTS = "KVNODE_COMMAND_TIMEOUT=30s", "ETCDCTL_DIAL_TIMEOUT=30s"  # a login counts as dialing


@dataclass
class Machine:
    enter: Sequence[str | Path]
    """The words before a command that has to run there."""
    own: Mapping[str, str]
    """What replaces the examples of the guides. At each place, the first match counts."""

    def adapt(self, text: str) -> str:
        return re.sub("|".join(map(re.escape, self.own)), lambda found: self.own[found[0]], text)

    def path(self, example: str) -> Path:
        return Path(self.adapt(example))

    def run(self, block: str) -> str:
        """Runs a block, and answers yes. Returns its output or raises AssertionError."""
        script = self.adapt(block)
        done = subprocess.run(
            [*self.enter, "env", *TIMEOUTS, "bash", "-ec", script],
            input="y\n",
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wait_for(self, block: str, text: str) -> str:
        """Repeats a block until it succeeds and prints `text`. Returns that output."""

        def outputs() -> list[str]:  # A list is true even if the output is empty.
            output = self.run(block)
            assert text in output, output
            return [output]

        return wait_until(outputs, block, SECONDS_MAX, pause=1, retry_on=AssertionError)[0]


class Operator:
    """`manager` is "systemd" or "kubeadm"."""

    def __init__(self, machines: Sequence[Machine], manager: str = "systemd") -> None:
        self.machines = machines
        self._section = f"With {manager}"
        self._has_bridge = manager == "kubeadm"

    def on_one(self, block: str) -> str:
        return self.machines[0].run(SHELL + block)

    def on_each(self, block: str) -> list[str]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda machine: machine.run(SHELL + block), self.machines))

    def _copy(self, name: str) -> None:
        original, *copies = (machine.path(f"{FOLDER}/{name}") for machine in self.machines)
        for copy in copies:
            copy.hardlink_to(original)

    # migration

    def _wait_until_migrators_say(self, text: str) -> None:
        """Raises AssertionError, with its output, as soon as one of them has failed."""

        def have_said() -> bool:
            outputs = self.on_each(MIGRATOR_STATUS)
            for output in outputs:
                assert "(Result: " not in output, f"a migrator has failed:\n{output}"
            return all(text in output for output in outputs)

        wait_until(have_said, f"all migrators say {text!r}", SECONDS_MAX, pause=0.5)

    def run_shadow_phase(self) -> None:
        """Takes steps 1 to 5. Returns when each migrator has compared its data with etcd's."""
        for machine in self.machines:
            machine.run(SETTINGS)
        self.on_each("".join(MIGRATION_GUIDE[self._section]))
        save, start = MIGRATION_GUIDE["3. Start the migrators"]
        self.on_one(save)
        self._copy("etcd.db")
        self.on_each(start)
        self._wait_until_migrators_say("Compared at")
        self.on_each(*MIGRATION_GUIDE["Start the bridge" if self._has_bridge else "Start the unit"])
        self.wait_for_nodes()

    def wait_for_nodes(self) -> None:
        for machine in self.machines:
            report = machine.wait_for(SHELL + STATUS, "has passed its checks")
            assert "were equal" in report, report

    def finish(self) -> None:
        """Returns when kvnode serves."""
        assert "Moved" in self.on_one(FINISH)

    def clean_up(self) -> None:
        if self._has_bridge:
            for machine in self.machines:
                machine.run(SHELL + MIGRATION_GUIDE["Replace the bridge"][0])
        self.on_each(*MIGRATION_GUIDE["7. Clean up"])

    # --- rollback

    def try_restore(self) -> None:
        for output in self.on_each(*ROLLBACK_GUIDE["Try the restore first"]):
            assert "The restore works" in output

    def restore_etcd(self) -> None:
        """Takes all steps but the last command. Returns when etcd runs, with the fence."""
        self.try_restore()
        fenced = self.on_one(*ROLLBACK_GUIDE["1. Fence kvnode, and save it"])
        [revision] = re.findall(r"Fenced at revision (\d+)", fenced)
        self._copy("kvnode.db")
        self.on_each(*ROLLBACK_GUIDE["2. Restore it for etcd"])
        assert f"revision {revision}\n" in self.on_one(*ROLLBACK_GUIDE["3. Replace kvnode"])
        self.on_each(*ROLLBACK_GUIDE[self._section])
        for machine in self.machines:
            machine.wait_for(SHELL + ROLLBACK_GUIDE["4. Lift the fence"][0], f": {revision}\n")

    def lift_fence(self) -> None:
        assert "Lifted" in self.on_one(ROLLBACK_GUIDE["4. Lift the fence"][1])
