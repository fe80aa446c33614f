"""Records the files that saved.py describes, with the commands of a built checkout.

    python -m tests.releases.record_saved [--checkout FOLDER] [KIND ...]

It replaces the given kinds, or all of them. Never do that for a version that is released.
"""

import argparse
import json
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode import connect
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from tests.cluster.versions.builds import NEW, Build
from tests.releases.saved import (
    LEASED,
    LOGIN,
    PREFIX,
    SAVED,
    URL,
    contents,
    members,
    reserved_addresses,
)
from tests.releases.stored import PASSWORD, checksum_of, pack
from tests.support.files.archives import ArchiverProcess, wait_archived

SETTINGS = '{port: 8080, pin: "80", version: 1.10, open: true, tags: [a, 1], db: {host: é}}'


def add_root(build: Build) -> None:
    build.output(f"""
        kvnode user add root:{PASSWORD} --endpoints={URL}
        kvnode user grant-role root root --endpoints={URL}
        kvnode auth enable --endpoints={URL}
    """)


def write_keys(build: Build) -> None:
    """An import stores types as metadata, if the release has that."""
    build.output(f"""
        echo '{SETTINGS}' | kvnode import - --format=yaml --prefix={PREFIX} {LOGIN}
    """)
    with connect(URL, user="root", password=PASSWORD) as client:
        client.put(f"{PREFIX}motto", "first")
        client.put(f"{PREFIX}motto", "two\nlines")
        client.put("binary", bytes(range(256)))
        client.put(LEASED, "v", lease=client.grant(1_000_000).id)


def save_contents(folder: Path) -> None:
    (folder / "contents.json").write_text(json.dumps(contents(), indent=1))


def by_commands(script: str) -> Callable[[Build, Path], None]:
    """Returns a function that runs `script` in the folder, against a node with keys."""

    def save(build: Build, folder: Path) -> None:
        with members(folder.parent, 1, build):
            add_root(build)
            write_keys(build)
            save_contents(folder)
            build.output(f"cd {folder}\nexport XDG_CONFIG_HOME=$PWD/config\n{script}")

    return save


def save_cluster(build: Build, folder: Path) -> None:
    """The users are in the databases, and the keys only in the WALs."""
    with members(folder, 3, build):
        add_root(build)
    with members(folder, 3, build) as nodes:
        write_keys(build)
        save_contents(folder)
        for node in nodes:
            node.kill()
            shutil.rmtree(node.data_dir / "run")  # sockets
            (node.data_dir / "member/reserve").unlink()  # large, and without a meaning


def save_archive(build: Build, folder: Path) -> None:
    """The keys are only in the change files."""
    with members(folder.parent, 1, build):
        add_root(build)
        archiver = ArchiverProcess(folder / "archive", URL, f"--user=root:{PASSWORD}")
        with build.adopt(archiver), connect(URL, user="root", password=PASSWORD) as client:
            write_keys(build)
            wait_archived(Archive(Folder(str(folder / "archive"))), client)
        save_contents(folder)


KINDS = {
    "snapshot": by_commands(f"kvnode snapshot save snapshot.db {LOGIN}"),
    "cluster": save_cluster,
    "archive": save_archive,
    "contexts": by_commands(f"kvnode context save prod {LOGIN}; kvnode context use prod"),
    "exec-cache": by_commands(f"kvnode exec --prefix={PREFIX} --cache=shop.cache {LOGIN} -- true"),
    "export": by_commands(f"kvnode export --output=shop.jsonl {LOGIN}"),
    "load-test": by_commands(
        f"kvnode bench put range --rate=50 --duration=1s --rounds=2 --save=run.json {LOGIN}"
    ),
}


def record_saved(build: Build, kinds: Iterable[str] = KINDS) -> None:
    target = SAVED / build.version.rpartition(".")[0]
    target.mkdir(parents=True, exist_ok=True)
    for kind in kinds:
        with reserved_addresses(), TemporaryDirectory() as scratch:
            (folder := Path(scratch, "files")).mkdir()
            KINDS[kind](build, folder)
            pack(folder, target / f"{kind}.tar.xz")
    line = f'"{target.name}": "{checksum_of(target)}",'
    print(f"Put this line into FROZEN in test_saved.py:\n    {line}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--checkout", type=Path, help="another version, built with `make setup`")
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=", ".join(KINDS))
    args = parser.parse_args()
    record_saved(Build.of(args.checkout.resolve()) if args.checkout else NEW, args.kinds or KINDS)


if __name__ == "__main__":
    main()
