"""Finds the files of a source.

A folder is listed in sorted order, its files before its subfolders. Whatever cannot be read is an
error, because a prune would otherwise delete its keys.

A source may be an untrusted pull request. So by default, no link may lead out of the source or into
a .git folder, which can hold the job's token.
"""

from __future__ import annotations

import os
import re
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvnode.base.files.folders import LOST_AND_FOUND
from kvnode.pipeline.formats import binary_files, detection
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.source.keyless_files import KeylessFiles
from kvnode.pipeline.source.shape import OPTIONS_FILE
from kvnode.pipeline.source.swapped_links import SourceLinks

_OWN_STREAM = re.compile(r"/dev/stdin|/(dev|proc/self)/fd/[0-9]+")  # as from a shell's <(...)
_LICENCE_FILE = r"(([a-z]+-|un)?(licen[cs]e|copying|notice)|licen[cs]es(?=/))"
_LICENCE_NAME = r"(apache|bsd|cc0|cc-by|[al]?gpl|lesser|mit|mpl|odbl|\d\.\d)([-\w]|\.\d)*"
# A table may be named LICENSE too, and have parts such as LICENSE_0001 or LICENSE.dat.
_NEVER_DATA = re.compile(
    rf"""
    (.*/)? (
        \.git(ignore|attributes|keep|hub)
      | readme (?!.*\.(csv|tsv|jsonl?|ndjson|parquet|xlsx?)\b) ([-_.][^/]*)?
      | {_LICENCE_FILE} ([-_./][^/]*)? \.(md|markdown|rst|adoc|html|pdf|rtf|docx)
      | {_LICENCE_FILE} ([-_./]{_LICENCE_NAME})? (\.txt)?
      | (?-i:LICEN[CS]E(-[A-Z]+)+) (\.txt)?
    )
    """,
    re.VERBOSE | re.IGNORECASE,
)
"""Repositories have these paths, so they are left out without a warning."""
_JOB_FILE = re.compile(r"(^|/)(_temporary/|_SUCCESS\Z|_(started|committed)_[^/]*\Z)")
"""Spark and Hadoop write these beside the parts of a table. _temporary/ has uncommitted rows."""
_SUBMODULE_PATH = re.compile(rb'(?m)^[ \t]*path[ \t]*=[ \t]*"?([^"\r\n]*)')
_VISITS_MAX = 20  # links to links could otherwise multiply a few files without bound


def is_bookkeeping(name: str) -> bool:
    """Returns whether a name in a folder belongs to git, the file system, Kubernetes or us.

    Kubernetes keeps the real files of a mounted ConfigMap in folders such as ..data, and links to
    them. Reading those folders would give each file again.
    """
    return name in (".git", LOST_AND_FOUND, OPTIONS_FILE) or name.startswith("..")


@contextmanager
def report_if_unreadable(path: str, out: Collector) -> Iterator[None]:
    """Reports it if `path` cannot be read."""
    try:
        yield
    except OSError as error:
        if error.filename != path:  # such as a full disk under the spool
            raise
        missing = "a link to nothing" if os.path.islink(path) else "no such file or folder"
        out.unreadable(
            path, missing if isinstance(error, FileNotFoundError) else str(error.strerror)
        )


class FileFinder:
    """Checks the named `paths`, and lists those that are folders.

    takes_all: hidden files and unknown extensions are listed too.
    """

    def __init__(self, paths: list[str], takes_all: bool, any_links: bool, out: Collector) -> None:
        self._takes_all = takes_all
        self._any_links = any_links
        self._out = out
        self._visits: Counter[str] = Counter()
        self._roots: set[Path] = set()
        self.links = SourceLinks()
        self.ignored: list[str] = []  # the paths below their folders that a pattern has left out
        self.paths = [path for path in paths if self.admit_named_path(path)]
        self._roots = {Path(os.path.realpath(path)) for path in self.paths}

    def admit_named_path(self, path: str) -> bool:
        """Returns whether a path that the user has named may be read. If not, it reports why.

        A named path is not trusted either: in `kvnode import config/*`, the shell also names a
        link that a pull request has added. So a link must stay in its own folder, and a path
        below the current folder must not lead out of that folder.
        """
        written = Path(os.path.abspath(path))
        if _OWN_STREAM.fullmatch(path):
            return True
        self.links.record(path)
        if written.is_relative_to(Path.cwd()) and not self._admit_link({Path.cwd()}, path):
            return False
        if not written.is_symlink():
            return True
        own_folder = Path(os.path.realpath(written.parent))
        return self._admit_link({own_folder, *self._roots}, path)

    def files_in(
        self, folder: str, ignores: Callable[[str], bool], keyless: KeylessFiles, with_tables: bool
    ) -> list[str]:
        """Returns the paths to read. `ignores` gets paths below the folder."""
        first_number = self._out.file + 1
        ignored_before = len(self.ignored)
        left_out: dict[str, int] = {}  # the number that each file would have had
        paths: list[str] = []
        try:
            for path, is_read in self._walk(folder, ignores, with_tables):
                if is_read:
                    paths.append(path)
                else:
                    left_out[path] = first_number + len(paths)
        except RecursionError:
            self._out.unreadable(folder, "its folders are nested too deeply")
        unexpected = [path for path in left_out if not _NEVER_DATA.fullmatch(path)]
        if left_out and not paths:
            self._report_no_files(folder, unexpected, with_tables)
        elif not paths and len(self.ignored) == ignored_before:
            keyless.note_empty_folder(folder, first_number)
        for path in unexpected:
            reason = "left out (hidden)"
            if not os.path.basename(path).startswith("."):
                reason = f"left out ({_explain_unread(path)})"
                keyless.note_left_out(path, os.path.relpath(path, folder), reason, left_out[path])
            self._out.warn_of_path(path, reason)
        listed = set(paths)
        for path in paths:
            plain_path = detection.without_gzip_suffix(path)
            if plain_path != path and plain_path in listed and not self._takes_all:
                self._out.warn_of_path(path, "it is read in addition to the file without .gz")
        return paths

    def _report_no_files(self, folder: str, left_out: list[str], with_tables: bool) -> None:
        extensions = ", ".join(detection.EXTENSIONS)
        if with_tables:
            reason = f"no file ends in .csv, .tsv, {extensions}"
        else:
            reason = (
                f"no file ends in {extensions}; "
                "--format files stores each file as one value, and --key-template reads CSV"
            )
        self._out.unreadable(folder, reason)
        for path in left_out:
            if not detection.is_csv(path) and (reason := _explain_binary(path)):
                self._out.unreadable(path, reason)
                break

    def _walk(
        self,
        folder: str,
        ignores: Callable[[str], bool],
        with_tables: bool,
        below: str = "",
        parents: tuple[str, ...] = (),
    ) -> Iterator[tuple[str, bool]]:
        """Yields each path with True if it is a file to read, or False if it is left out.

        below: the folder's path within the source.
        parents: the real paths of the folders above it.
        """
        out = self._out
        real_path = os.path.realpath(folder)
        if real_path in parents:
            out.unreadable(folder, "this link makes a loop; remove it")
            return
        subfolders = []
        for name in self._list_folder(folder, real_path, is_top=not below):
            path = os.path.join(folder, name)
            is_folder = os.path.isdir(path)
            relative = f"{below}{name}/" if is_folder else below + name
            if ignores(relative):
                self.ignored.append(relative)
                continue
            is_job_file = not self._takes_all and _is_job_file(relative, with_tables)
            if is_job_file or is_bookkeeping(name):
                continue
            # A folder named .env is usually a Python environment.
            hidden = name.startswith(".") and (name != ".env" or is_folder)
            if hidden and not self._takes_all:
                yield path, False
                continue
            with report_if_unreadable(path, out):
                mode = os.stat(path).st_mode
                is_known = detection.is_read_in_folder(name, with_tables)
                if not (is_folder or self._takes_all or is_known):
                    yield path, False
                elif not self._admit_visit(path, os.path.join(real_path, name)):
                    continue
                elif is_folder:
                    subfolders.append(name)
                elif stat.S_ISREG(mode):
                    yield path, True
                else:
                    out.unreadable(path, "not a regular file")
        for name in subfolders:
            yield from self._walk(
                os.path.join(folder, name),
                ignores,
                with_tables,
                below=f"{below}{name}/",
                parents=(*parents, real_path),
            )

    def _list_folder(self, folder: str, real_path: str, is_top: bool) -> list[str]:
        """Returns the sorted names in a folder, and reports the faults of the folder itself."""
        out = self._out
        self.links.record_volume(folder)
        names = []
        with report_if_unreadable(folder, out):
            names = sorted(os.listdir(folder))
            if not names and _is_submodule(real_path):
                out.unreadable(
                    folder,
                    "this git submodule is not checked out; "
                    "run `git submodule update --init --recursive`",
                )
        if not is_top and OPTIONS_FILE in names:
            out.unreadable(
                os.path.join(folder, OPTIONS_FILE),
                "these options count only at the top of a source; move them there, or import "
                "this folder by itself",
            )
        return names

    def _admit_visit(self, path: str, real_path: str) -> bool:
        """Counts a visit of a path. If links forbid the visit, reports that and returns False."""
        if os.path.islink(path):
            self.links.record(path)
            real_path = os.path.realpath(path)
            if not self._admit_link(self._roots, path):
                return False
        self._visits[real_path] += 1
        if self._visits[real_path] > _VISITS_MAX and not self._any_links:
            self._out.unreadable(
                path,
                f"links lead here more than {_VISITS_MAX} times; "
                "if you trust the source, add --allow-links",
            )
            return False
        return True

    def _admit_link(self, roots: set[Path], path: str) -> bool:
        """Returns whether a path stays inside one of `roots`. If not, it reports that."""
        target = Path(os.path.realpath(path))
        inside = next((folder for folder in (target, *target.parents) if folder in roots), None)
        if self._any_links or (inside and ".git" not in target.relative_to(inside).parts):
            return True
        self._out.unreadable(
            path, "a link leads out of the source; if you trust it, add --allow-links"
        )
        return False


def _is_job_file(path: str, with_tables: bool) -> bool:
    """Without a key template, a table can only be JSONL, and settings may have any name."""
    may_be_settings = path.endswith("/") or detection.by_name(path) not in (None, "jsonl")
    return bool(_JOB_FILE.search(path)) and (with_tables or not may_be_settings)


def _explain_unread(path: str) -> str:
    if detection.is_csv(path):
        return "CSV needs --key-template"
    return _explain_binary(path) or "unknown extension"


def _explain_binary(path: str) -> str:
    """Returns what a binary file is, or "". It follows no link, which may leave the source."""
    with suppress(OSError):
        if stat.S_ISREG(os.lstat(path).st_mode):
            with open(path, "rb") as file:
                return binary_files.explain(file.read(binary_files.START_BYTES))
    return ""


def _is_submodule(folder: str) -> bool:
    """Returns whether a .gitmodules file above a folder lists it."""
    for parent in Path(folder).parents:
        with suppress(OSError):
            modules = parent / ".gitmodules"
            if modules.is_file():
                listed = _SUBMODULE_PATH.findall(modules.read_bytes())
                return os.fsencode(os.path.relpath(folder, parent)) in map(bytes.strip, listed)
    return False
