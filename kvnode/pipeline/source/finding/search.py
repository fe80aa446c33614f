"""Finds the files of a source.

A folder is listed in sorted order, its files before its subfolders. Each visible file is read,
ignored by a pattern, or refused. If one were passed over, a prune would delete its keys, and an
earlier layer's defaults would replace its values. Only READMEs, licences and a job's marker files
are exempt.

A source may be an untrusted pull request. So by default, no link may lead out of the source or into
a .git folder, which can hold the job's token.
"""

import os
import re
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvnode.base.files.folders import LOST_AND_FOUND
from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats import detection
from kvnode.pipeline.source.decoding import other_formats
from kvnode.pipeline.source.finding.lake_tables import explain_table
from kvnode.pipeline.source.ignoring import IgnoreRules
from kvnode.pipeline.source.options import NO_OPTIONS, OPTIONS_FILE, STDIN, Shape
from kvnode.pipeline.source.swapped_links import SourceLinks

_OWN_FILE = re.compile(r"\.kvnode(\..*|[-_]?ignore|rc)?", re.IGNORECASE)
_LIKE_OPTIONS = re.compile(
    r"\.kvnode((\..*)?\.(y[aml]{1,3}|json|toml|ini|conf|cfg|txt).*|[-_]?ignore|rc)?", re.IGNORECASE
)
"""Those of our files that are meant as options. Others, such as .kvnode.env, are for a shell."""
_ENV_LAYER = re.compile(r"\.env\.(?!.*(example|sample|template|dist|swp)).+")
_HIDDEN_LAYER = "a hidden file is not read, so it overrides nothing; name it as a layer"
_LOCAL_FILE = "a .env often has a developer's own values; to publish it, name it too, or rename it"
_NEEDS_TEMPLATE = f"needs --key-template, or a key-template under `files` in {OPTIONS_FILE}"
_OWN_STREAM = re.compile(r"/dev/stdin|/(dev|proc/self)/fd/[0-9]+")  # as from a shell's <(...)
_LICENCE_FILE = r"(([a-z]+-|un)?(licen[cs]e|copying|notice)|licen[cs]es(?=/))"
_LICENCE_NAME = r"(apache|bsd|cc0|cc-by|[al]?gpl|lesser|mit|mpl|odbl|\d\.\d)([-\w]|\.\d)*+"
# A table may be named LICENSE too, and have parts such as LICENSE_0001 or LICENSE.dat.
_NEVER_DATA = rf"""(?ix)
    (.*/)? (
        readme (?!.*\.(csv|tsv|jsonl?|ndjson|parquet|xlsx?)\b) ([-_.][^/]*)?
      | {_LICENCE_FILE} ([-_./][^/]*)? \.(md|markdown|rst|adoc|html|pdf|rtf|docx)
      | {_LICENCE_FILE} ([-_./]{_LICENCE_NAME})? (\.txt)?
      | (?-i:LICEN[CS]E(-[A-Z]+)++) (\.txt)?
    )
    """
"""Repositories have these paths, and they hold no data."""
_JOB_FILE = re.compile(
    r"(^|/)(_temporary/|_(SUCCESS|metadata|common_metadata)\Z|_(started|committed)_[^/]*\Z)"
)
"""Spark, Hadoop and Dask write these beside the parts of a table. _temporary/ has uncommitted rows.
"""
_SUBMODULE_PATH = re.compile(rb'(?m)^[ \t]*path[ \t]*=[ \t]*"?([^"\r\n]*)')
ALLOW_LINKS = "if you trust it, add --allow-links"
_VISITS_MAX = 20  # links to links could otherwise multiply a few files without bound


class Found(NamedTuple):
    """A file of the source.

    name: its path below its source folder, or "" if it was named by itself.
    folder: that source folder, as it was named.
    refusal: why it can't be read, or "".
    shape: the options to read it with.
    profile: see `profile_files`. It is "" unless some profile is chosen.
    may_be_for_others: it is refused because it may be for a profile that is not chosen.
    """

    path: str
    name: str
    folder: str = ""
    refusal: str = ""
    shape: Shape = NO_OPTIONS
    profile: str = ""
    may_be_for_others: bool = False


def is_bookkeeping(name: str) -> bool:
    """Returns whether a name in a folder belongs to git, the file system, Kubernetes or us.

    Kubernetes keeps the real files of a mounted ConfigMap in folders such as ..data, and links to
    them. Reading those folders would give each file again.
    """
    is_ours = bool(_OWN_FILE.fullmatch(name))
    return is_ours or name in (".git", LOST_AND_FOUND) or name.startswith("..")


def options_files(folder: str) -> list[str]:
    """Returns the paths of the files in a folder that are meant as options, whatever their name.

    Beside the real file, .kvnode.yml.bak is only a copy.
    """
    try:
        names = sorted(filter(_LIKE_OPTIONS.fullmatch, os.listdir(folder or os.curdir)))
    except OSError:  # a folder may allow access to its files, but no listing
        names = [OPTIONS_FILE] if os.path.lexists(os.path.join(folder, OPTIONS_FILE)) else []
    if OPTIONS_FILE in names:
        names = [name for name in names if not name.startswith(OPTIONS_FILE + ".")]
    paths = [os.path.join(folder, name) for name in names]
    return [path for path in paths if not os.path.isdir(path)]


def unreadable(path: str, cause: str | OSError) -> Problem:
    """Returns the problem of a file or folder that cannot be read."""
    if isinstance(cause, FileNotFoundError):
        cause = "a link to nothing" if os.path.islink(path) else "no such file or folder"
    return Problem(
        path, 0, cause if isinstance(cause, str) else str(cause.strerror), unreadable=True
    )


class FileFinder:
    """Checks the named `paths`, and lists those that are folders.

    takes_all: hidden files and unknown extensions are listed too.
    """

    def __init__(self, paths: list[str], takes_all: bool, any_links: bool) -> None:
        self._takes_all = takes_all
        self._any_links = any_links
        self._visits: Counter[str] = Counter()
        self._roots: set[Path] = set()
        self.problems: list[Problem] = []
        self.links = SourceLinks()
        self.paths = []
        for path in filter(self.admit_named_path, paths):
            if reason := path != STDIN and self._explain_table(path, with_parents=True):
                self.refuse(path, reason)
            else:
                self.paths.append(path)
        self._roots = {Path(os.path.realpath(path)) for path in self.paths}

    def refuse(self, path: str, cause: str | OSError) -> None:
        """Notes a path that can't be read as it is."""
        self.problems.append(unreadable(path, cause))

    def check_options_name(self, folder: str) -> None:
        """Refuses the files in a folder that are meant as options, but would not be read."""
        self.links.record_volume(folder)
        for path in options_files(folder):
            if os.path.basename(path) != OPTIONS_FILE:
                self.refuse(path, f"options are read only from {OPTIONS_FILE}; rename this file")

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
        self, folder: str, rules: IgnoreRules, shape_of: Callable[[str], Shape], is_layer: bool
    ) -> list[Found]:
        """Returns the files below a folder, except the ignored, hidden and exempt ones.

        shape_of: returns the options for a path below the folder.
        """
        problem_count = len(self.problems)
        files, has_env_file = [], False
        try:
            for found in self._walk(folder, rules, shape_of, below="", parents=()):
                has_env_file |= found.refusal == _LOCAL_FILE
                if self._is_expected(found, is_layer):
                    files.append(found._replace(folder=folder))
        except RecursionError:
            self.refuse(folder, "its folders are nested too deeply")
        read = {file.path for file in files if not file.refusal}
        if not (read or has_env_file or rules.ignored or self.problems[problem_count:]):
            self.refuse(folder, self._explain_no_files(bool(shape_of("").key_template)))
        for path in sorted(read):
            plain_path = detection.without_gzip_suffix(path)
            if plain_path != path and plain_path in read and not self._takes_all:
                self.refuse(path, "the file without .gz is here too; remove or ignore one")
        return files

    def _is_expected(self, found: Found, is_layer: bool) -> bool:
        """Returns whether a file counts as a part of the source, even if it can't be read."""
        if found.refusal in (_HIDDEN_LAYER, _LOCAL_FILE):
            is_named = Path(os.path.realpath(found.path)) in self._roots
            return not is_named and (is_layer or found.refusal == _LOCAL_FILE)
        return not (found.refusal and re.fullmatch(_NEVER_DATA, found.path))

    def _explain_table(self, path: str, with_parents: bool) -> str:
        """Returns why a path is refused as a table with a log, or as a part of one. Or else ""."""
        if self._takes_all:
            return ""
        return explain_table(path, *(Path(os.path.realpath(path)).parents if with_parents else ()))

    def _explain_no_files(self, with_tables: bool) -> str:
        extensions = ", ".join(detection.EXTENSIONS)
        if self._takes_all:
            return "it has no files"
        if with_tables:
            return f"it has no files that end in .csv, .tsv, .parquet, {extensions}"
        return (
            f"it has no files that end in {extensions}; "
            "--format files stores each file as one value, and --key-template reads CSV"
        )

    def _walk(
        self,
        folder: str,
        rules: IgnoreRules,
        shape_of: Callable[[str], Shape],
        below: str,
        parents: tuple[str, ...],
    ) -> Iterator[Found]:
        """`below` is the folder's path in the source. `parents` are the real paths above it."""
        real_path = os.path.realpath(folder)
        if real_path in parents:
            self.refuse(folder, "this link makes a loop; remove it")
            return
        subfolders = []
        start = os.path.join(folder, "")
        for name in self._list_folder(folder, real_path, is_top=not below):
            path = start + name
            mode, is_link, error = _status(path)
            is_folder = stat.S_ISDIR(mode)
            relative = f"{below}{name}/" if is_folder else below + name
            if rules.ignores(relative) or is_bookkeeping(name):
                continue
            shape = shape_of(relative)
            with_tables = bool(shape.key_template)
            if not self._takes_all and _is_job_file(relative, with_tables):
                continue
            # A folder named .env is usually a Python environment.
            if name.startswith(".") and not self._takes_all:
                if name == ".env" and not is_folder:
                    yield Found(path, relative, refusal=_LOCAL_FILE)
                elif _ENV_LAYER.fullmatch(name) and not is_folder:
                    yield Found(path, relative, refusal=_HIDDEN_LAYER)
            elif error:
                self.refuse(path, error)
            elif not (
                is_folder
                or self._takes_all
                or detection.is_read_in_folder(name, with_tables)
                or (with_tables and "." not in name and detection.is_parquet("", _start_of(path)))
            ):
                yield Found(path, relative, refusal=_explain_unread(path))
            elif not self._admit_visit(path, f"{real_path}/{name}", is_link):
                continue
            elif reason := (is_folder or is_link) and self._explain_table(path, is_link):
                self.refuse(path, reason)
            elif is_folder:
                subfolders.append((path, relative))
            elif stat.S_ISREG(mode):
                yield Found(path, relative, shape=shape)
            else:
                self.refuse(path, "not a regular file")
        for path, relative in subfolders:
            yield from self._walk(path, rules, shape_of, relative, (*parents, real_path))

    def _list_folder(self, folder: str, real_path: str, is_top: bool) -> list[str]:
        """Returns the sorted names in a folder, and reports the errors of the folder itself."""
        self.links.record_volume(folder)
        try:
            names = sorted(os.listdir(folder))
        except OSError as error:
            self.refuse(folder, error)
            return []
        if not names and _is_submodule(real_path):
            self.refuse(
                folder,
                "this git submodule is not checked out; "
                "run `git submodule update --init --recursive`",
            )
        for path in () if is_top else options_files(folder):
            self.refuse(
                path,
                "these options count only at the top of a source; move them there, with this "
                "folder's path before each pattern, or import this folder by itself",
            )
        return names

    def _admit_visit(self, path: str, real_path: str, is_link: bool) -> bool:
        """Counts a visit of a path. If links forbid the visit, reports that and returns False."""
        if is_link:
            self.links.record(path)
            real_path = os.path.realpath(path)
            if not self._admit_link(self._roots, path):
                return False
        self._visits[real_path] += 1
        if self._visits[real_path] > _VISITS_MAX and not self._any_links:
            self.refuse(
                path,
                f"links lead here more than {_VISITS_MAX} times; {ALLOW_LINKS}",
            )
            return False
        return True

    def _admit_link(self, roots: set[Path], path: str) -> bool:
        """Returns whether a path stays inside one of `roots`. If not, it reports that."""
        target = Path(os.path.realpath(path))
        inside = next((folder for folder in (target, *target.parents) if folder in roots), None)
        if self._any_links or (inside and ".git" not in target.relative_to(inside).parts):
            return True
        self.refuse(path, f"a link leads out of the source; {ALLOW_LINKS}")
        return False


def _status(path: str) -> tuple[int, bool, OSError | None]:
    """Returns the mode of what a path leads to, whether the path is a link, and any error."""
    try:
        mode = os.lstat(path).st_mode
        return (os.stat(path).st_mode, True, None) if stat.S_ISLNK(mode) else (mode, False, None)
    except OSError as error:
        return 0, False, error


def _is_job_file(path: str, with_tables: bool) -> bool:
    """Without a key template, a table can only be JSONL, and settings may have any name."""
    if not _JOB_FILE.search(path):
        return False
    may_be_settings = path.endswith("/") or detection.by_name(path) not in (None, "jsonl")
    return with_tables or not may_be_settings


def _explain_unread(path: str) -> str:
    if detection.is_csv(path):
        return f"CSV {_NEEDS_TEMPLATE}"
    if detection.is_parquet(path):
        return f"Parquet {_NEEDS_TEMPLATE}"
    return _explain_format(path) or "its extension names no format, so rename it"


def _explain_format(path: str) -> str:
    """Explains a file's format if kvnode does not read it, or else returns ""."""
    start = _start_of(path)
    return other_formats.explain(start, path) if start else ""


def _start_of(path: str) -> bytes:
    """Returns a file's first bytes, or none. It follows no link, which may leave the source."""
    with suppress(OSError):
        if stat.S_ISREG(os.lstat(path).st_mode):
            with open(path, "rb") as file:
                return file.read(other_formats.START_BYTES)
    return b""


def _is_submodule(folder: str) -> bool:
    """Returns whether a .gitmodules file above a folder lists it."""
    for parent in Path(folder).parents:
        with suppress(OSError):
            modules = parent / ".gitmodules"
            if os.path.isfile(modules):
                listed = _SUBMODULE_PATH.findall(modules.read_bytes())
                return os.fsencode(os.path.relpath(folder, parent)) in map(bytes.strip, listed)
    return False
