"""Runs the steps of examples/github_actions.yml against a node with TLS and users.

GitHub is emulated: its expressions, its artifacts and `gh`. `pip` does nothing.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import mkdtemp

import pytest
import yaml

from kvnode import Client, pipeline
from kvnode.client.credentials import Credentials
from tests.support.servers.authority import Authority
from tests.support.servers.node import ROOT, Node

MESSAGE = '--dry-run "$(false)"\n\n' + "A long story. " * 100
USERS = {"root": "READ", "ci-read": "READ", "ci-write": "READWRITE"}
"""The permission of each user, which is also the password."""
IMITATIONS = """
pip() { :; }
gh() {
  case "$*" in
    "pr comment 7 --body-file "*) cp "$5" "$HUB/comment" ;;
    "api repos/shop/config/commits/merged/pulls "*) echo reviewed ;;
    "run list "*" --commit reviewed "*) echo 42 ;;
    "run download 42 --name "*) cp "$HUB/$5"/* "$7" ;;
    *) return 1 ;;
  esac
}
"""


def run_workflow(event: str, hub: Path, context: dict[str, str]) -> tuple[str, str]:
    """Commits the current folder, and runs the event's job. Returns the failed step and the log."""

    def expand(fields: dict[str, str]) -> dict[str, str]:
        known = context | {f"env.{name}": value for name, value in variables.items()}
        known["runner.temp"] = str(temporary)
        return {
            name: re.sub(r"\$\{\{ (\S+) }}", lambda match: known[match[1]], str(value))
            for name, value in fields.items()
        }

    subprocess.run(
        [
            "sh",
            "-ec",
            "git init -q; git add .; git -c user.name=a -c user.email=a@b "
            "-c commit.gpgsign=false commit -q --allow-empty -m change",
        ],
        check=True,
    )
    workflow = yaml.safe_load((ROOT / "examples/github_actions.yml").read_text())
    [job] = (job for job in workflow["jobs"].values() if f"'{event}'" in job["if"])
    temporary, log = Path(mkdtemp(dir=hub)), ""
    exported = temporary / "env"
    exported.touch()
    variables = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HUB": str(hub),
        "RUNNER_TEMP": str(temporary),
        "GITHUB_ENV": str(exported),
        "GITHUB_SHA": "merged",
        "GITHUB_STEP_SUMMARY": str(hub / "summary"),
    }
    variables |= expand(workflow["env"])
    for step in job["steps"]:
        variables |= dict(line.split("=", 1) for line in exported.read_text().splitlines())
        if "run" in step:
            assert "${{" not in step["run"], "a hostile value would become a part of the script"
            done = subprocess.run(
                ["bash", "-eo", "pipefail", "-c", IMITATIONS + step["run"]],
                capture_output=True,
                env=variables | expand(step.get("env", {})),
                text=True,
                timeout=120,
            )
            log += done.stdout + done.stderr
            if done.returncode:
                return step["name"], log
        elif step["uses"].startswith("actions/upload-artifact"):
            artifact = expand(step["with"])
            (hub / artifact["name"]).mkdir(exist_ok=True)
            shutil.copy(artifact["path"], hub / artifact["name"])
    return "", log


@pytest.mark.slow(seconds=25)
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_workflow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(event: str, fails_at: str = "") -> str:
        failed, log = run_workflow(event, tmp_path, context)
        assert failed == fails_at and "postgres://" not in log, log
        return log

    authority = Authority(tmp_path)
    server, ca = authority.server(), authority.root.cert
    node = Node(
        tmp_path / "data",
        "--bcrypt-cost=4",
        f"--cert-file={server.cert}",
        f"--key-file={server.key}",
    )
    url = node.argv[node.argv.index("--listen-client-urls") + 1] = f"https://{node.address}"
    context = {
        "vars.KVNODE_ENDPOINTS": url,
        "vars.KVNODE_CA": ca.read_text(),
        "vars.KVNODE_WHEEL": "",
        "secrets.READ_PASSWORD": "READ",
        "secrets.WRITE_PASSWORD": "READWRITE",
        "github.token": "",
        "github.repository": "shop/config",
        "github.event.pull_request.number": "7",
        "github.event.pull_request.body": MESSAGE,
        "github.event.head_commit.message": MESSAGE,
    }
    shutil.copytree(ROOT / "examples/environments", tmp_path / "repository/config")
    monkeypatch.chdir(tmp_path / "repository")
    web, comment = Path("config/base/web.yml"), tmp_path / "comment"
    credentials = Credentials(str(ca))
    with node, Client(url, 60, credentials=credentials, user="root", password="READ") as root:
        for name, permission in USERS.items():
            root.user_add(name, permission)
            root.role_add(name)
            root.role_grant_permission(name, permission, "/production/", prefix=True)
            root.user_grant_role(name, name)
        root.auth_enable()

        run("pull_request")
        assert (
            "+ /production/db/URL  (" in comment.read_text()
            and "postgres" not in comment.read_text()
        )
        pipeline.plan(root, {"web/port": "hotfix"}, prefix="/production/").apply(message="INC-4711")
        assert "/production/web/port: created at revision 2 by root" in run("push", "Publish")
        assert "from revision 2 by root" in run("schedule", "Compare")

        assert '+ "8080"' in run("pull_request")
        assert "~ /production/web/port  (config/base/web.yml:1)" in comment.read_text()
        assert '- "hotfix"\n    + "8080"' in comment.read_text()
        assert "UTC: INC-4711\n" in comment.read_text()
        assert "# prefix: /production/\n" in comment.read_text()
        assert "UTC: INC-4711\n3 added, 1 changed" in run("push")
        stamp = root.get("/production/web/port", stamps=True).stamp
        assert (stamp.author, stamp.message[:100]) == ("ci-write", MESSAGE[:100])
        assert "0 added, 0 changed" in run("push")
        run("schedule")

        [artifact] = tmp_path.glob("plan-*/production.plan")
        pipeline.plan(root, {"web/port": "forged"}, prefix="/production/").save(artifact)
        assert "does not match the merged files" in run("push", "Publish")

        web.write_text("")
        run("push", "Download the reviewed plan")
        assert "it has no keys" in run("pull_request", "Validate")
        web.write_text("[")
        run("pull_request", "Validate")

        web.write_text("{port: 8080, languages: [en, de]}")
        options = Path("config/.kvnode.yml")
        original = options.read_text()
        options.write_text(original.replace("prefix: /production/", "prefix: /"))
        assert "staging has its prefix inside" in run("pull_request", "Validate")
        options.write_text(original.replace("prefix: /production/", "prefix: /secrets/"))
        assert "--prefix contradicts" in run("pull_request", "Plan")

        options.write_text(original.replace("exclude: ['optional:manual/**']", "max-deletes: 99"))
        for name in ("manual/fix", *range(11)):
            root.put(f"/production/{name}", "x")
        assert "11 of 15 keys would be deleted" in run("pull_request", "Plan")
        for count, fails_at in (10, "Plan"), (11, ""):
            context["github.event.pull_request.body"] = f"Why.\r\nMax-Deletes: {count}\r\n$(false)"
            run("pull_request", fails_at)
        assert "allows 11 deletions" in comment.read_text()
        assert "0 added, 0 changed, 11 deleted" in run("push")
