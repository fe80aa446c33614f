"""Patterns to ignore leave out the same files as in git."""

import os
import random
import subprocess
from itertools import product
from pathlib import Path

from kvnode.pipeline import Files
from tests.support.files.pipeline_sources import pairs, read, write_files
from tests.support.plugins.skips import need_programs

FILES = [
    "/".join((*folders, name))
    for depth in range(3)
    for folders in product(["env", "d"], repeat=depth)
    for name in ("prod.yml", "e", "[a] ")
]
PARTS = ["env", "d", "prod.yml", "e", "*", "**", "**", "*.yml", "e*", "?", "[d-e]", "[!d]*"]
PARTS += ["[^e]", "[[:alpha:]]", "e**v", "#e", r"\[a]\ ", "e  ", "[]e]"]


def test_generated_patterns(tmp_path: Path) -> None:
    """Each case has its own folder, so that one run of git answers all."""
    need_programs("git")
    rng = random.Random(1)

    def pattern() -> str:
        body = "/".join(rng.choices(PARTS, k=rng.choice([1, 1, 2, 2, 3])))
        text = (
            rng.choice(["", "", "!"]) + rng.choice(["", "", "/"]) + body + rng.choice(["", "", "/"])
        )
        return text if text.count("*") <= 3 else pattern()

    cases = [["env/**", "!env/prod.yml"], ["*", "!*/", "!*.yml"]]
    cases += [[pattern() for _ in range(rng.randint(1, 5))] for _ in range(150)]
    for number, patterns in enumerate(cases):
        options = {".gitignore": "\n".join(patterns), ".kvnode.yml": f"ignore: {patterns}"}
        options[".kvnode.yml"] = options[".kvnode.yml"].replace("\\\\", "\\")
        write_files(tmp_path / str(number), dict.fromkeys(FILES, "") | options)
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    command = "git init -q && git ls-files -z --others --exclude-standard"
    listed = subprocess.check_output(command, shell=True, cwd=tmp_path, env=environment, timeout=60)
    in_git = set(listed.decode().split("\0"))
    for number, patterns in enumerate(cases):
        keys = {key.decode() for key in pairs(read(Files(tmp_path / str(number), format="files")))}
        expected = {name for name in FILES if f"{number}/{name}" in in_git}
        assert keys - {".gitignore"} == expected, patterns
