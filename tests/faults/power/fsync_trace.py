"""Records a command's system calls, and works out which of its changes a power cut could undo.

The rules are those of POSIX. A write is durable after an fsync of its file. A new directory entry
is durable after an fsync of its directory. A power cut on ext4 can't check the second rule, because
there an fsync usually commits all earlier changes of directories.

Deletions, owners and modes are not checked.
"""

import ast
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from kvnode._core.wal.wal_records import MARK
from kvnode.storage.layout import CURRENT
from tests.faults.machines.tour import strace

DISPOSABLE = "*lock", "lock.mdb", "run", "reserve", "spare-*", "verified", "outgoing", "*.part"
"""The files and folders that no program needs after a power cut."""

_WRITES = "p?write(v|v2|64)?|ftruncate|fallocate"
_CALLS = f"(open|mkdir|link|symlink|rename|unlink)(at2?)?|rmdir|f(data)?sync|{_WRITES}"
_LINE = re.compile(r"^\d+ +(\w+)\((.*)\) += (.*)", re.MULTILINE)
_STRING = r'"((?:\\.|[^"\\])*)'
_DESCRIPTOR = re.compile(r"(\d+)<([^>]*)>")
_PATH = re.compile(rf'(?:<([^>]*)>, )?{_STRING}"')


@dataclass
class _File:
    """A file, directory or link."""

    has_durable_entry: bool = False
    has_durable_content: bool = True
    link_target: Path | None = None
    synchronous_fds: set[str] = field(default_factory=set)
    """The descriptors with O_DSYNC. LMDB writes its meta pages through one."""


def _matches(path: Path, patterns: Iterable[str]) -> bool:
    return any(part.match(pattern) for pattern in patterns for part in (path, *path.parents))


def _is_wal_mark(arguments: str) -> bool:
    """Returns whether a call writes the mark that follows an fsync of the WAL, and needs none."""
    data = re.search(_STRING, arguments)
    return bool(data) and ast.literal_eval(f'b"{data[1]}"')[16:19] == b"KL%c" % MARK


class FsyncTrace:
    """The changes below `root` by commands that start with `prefix`, and get absolute paths.

    Whatever is in `root` when the trace is created counts as durable. `ignored` has the patterns of
    files that belong to other programs.
    """

    def __init__(self, root: Path, ignored: Iterable[str] = ()) -> None:
        self._root = root
        self._ignored = *DISPOSABLE, *ignored
        self._output = root / "trace"
        self._output.write_text("")
        options = "--seccomp-bpf", "--successful-only", "--decode-fds=path", "--string-limit=2000"
        self.prefix = strace(self._output, *options, f"--trace=/^({_CALLS})$")
        self._files = {
            path: _File(True, link_target=path.resolve() if path.is_symlink() else None)
            for path in (root, *root.rglob("*"))
        }
        self._descriptors: dict[Path, Path] = {}  # by their path in /proc
        self._problems: list[str] = []
        self._fsync_count = 0

    def check(self, *messages: str, still_changing: Iterable[str] = ()) -> None:
        """Asserts that all changes are durable when each message is first printed, and at the end.

        Also asserts that only durable files are renamed. Call it once, after the commands have
        exited. `still_changing` has the patterns of files that a server may be writing while it
        prints a message.
        """
        expected = set(messages)
        # strace breaks the line of a call if another thread has an event meanwhile.
        text = self._output.read_text().replace(" <unfinished ...>\n", "")
        for call, arguments, result in _LINE.findall(text):
            if call == "write" and re.match(r"\d+<pipe:", arguments):
                for message in [message for message in expected if message in arguments]:
                    expected.remove(message)
                    settled = [path for path in self._files if not _matches(path, still_changing)]
                    self._require_durable(settled, f"at {message!r}")
            else:
                self._replay(call, arguments, result)
        self._require_durable(self._files, "at the end")
        assert not self._problems, "\n".join(self._problems)
        assert not expected, f"never printed: {expected}"
        assert self._fsync_count, "nothing was fsynced"
        unseen = self._needed(set(self._root.rglob("*")) ^ (self._files.keys() - {self._root}))
        assert not unseen, f"the trace lacks the calls that created or removed {unseen}"

    def _needed(self, paths: Iterable[Path]) -> list[Path]:
        return [path for path in paths if not _matches(path.relative_to(self._root), self._ignored)]

    def _require_durable(self, paths: Iterable[Path], when: str) -> None:
        for path in self._needed(paths):
            if not self._files[path].has_durable_content:
                self._problems.append(f"{when}, {path} is not fsynced")
            if not self._files[path].has_durable_entry:
                self._problems.append(f"{when}, the directory entry of {path} is not fsynced")

    def _replay(self, call: str, arguments: str, result: str) -> None:
        if call.startswith("open"):
            fd, path = _DESCRIPTOR.match(result).groups()
            self._open(fd, Path(path), arguments)
        elif call.endswith("sync"):
            self._fsync(Path(_DESCRIPTOR.match(arguments)[2]))
        elif re.fullmatch(_WRITES, call):
            fd, path = _DESCRIPTOR.match(arguments).groups()
            file = self._files.get(Path(path))
            if file and fd not in file.synchronous_fds and not _is_wal_mark(arguments):
                file.has_durable_content = False
        else:
            *sources, path = self._paths_in(arguments)
            if not path.is_relative_to(self._root):
                return
            if call.startswith("rename"):
                self._rename(sources[0], path)
            elif call.startswith(("unlink", "rmdir")):
                self._files.pop(path, None)
            else:
                self._files[path] = _File(link_target=sources[0] if "symlink" in call else None)

    def _paths_in(self, arguments: str) -> Iterator[Path]:
        for folder, name in _PATH.findall(arguments):
            path = Path()
            for part in Path(os.path.normpath(Path(folder, name))).parts:
                if path in self._files:
                    path = self._files[path].link_target or path
                path = self._descriptors.get(path / part, path / part)
            yield path

    def _open(self, fd: str, path: Path, flags: str) -> None:
        if not path.is_relative_to(self._root):
            return
        self._descriptors[Path("/proc/self/fd", fd)] = path
        if "O_CREAT" in flags:
            self._files.setdefault(path, _File())
        if "O_DSYNC" in flags:
            self._files[path].synchronous_fds.add(fd)

    def _fsync(self, synced: Path) -> None:
        for path, file in self._files.items():
            if path == synced:
                file.has_durable_content = True
                self._fsync_count += 1
            elif path.parent == synced:
                file.has_durable_entry = True

    def _rename(self, source: Path, target: Path) -> None:
        moved = {
            target / path.relative_to(source): self._files.pop(path)
            for path in list(self._files)
            if path.is_relative_to(source)
        }
        self._files |= moved
        required = list(moved)
        if target.name == CURRENT:  # It names one of the generations beside it.
            required += [path for path in self._files if path.match(f"{target.parent}/0*")]
        moved[target].has_durable_entry = True  # The old name need not be durable.
        self._require_durable(required, f"before the rename to {target.name}")
        moved[target].has_durable_entry = False
        if source.parent != target.parent:
            self._files[source.parent].has_durable_content = False
