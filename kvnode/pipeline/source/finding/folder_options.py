"""Finds the files .kvnode.yml that concern a source, and adds what they say to its options.

A folder's own file counts in full. Of a file further up, only `ignore` and `exclude` count, because
they protect data wherever an import starts. An option that would have no effect is an error.
"""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path, PurePath

from kvnode.base.errors import command_line_text
from kvnode.pipeline.errors import PipelineError, SourceError, place
from kvnode.pipeline.formats import detection
from kvnode.pipeline.keys import Exclusions, as_optional, as_patterns
from kvnode.pipeline.source.finding.file_options import FileOptions
from kvnode.pipeline.source.finding.search import FileFinder, options_files
from kvnode.pipeline.source.options import (
    OPTIONS_FILE,
    STDIN,
    Files,
    FolderPattern,
    Options,
    ReadOptions,
    Shape,
    combine,
)
from kvnode.pipeline.source.options_file import OptionsFile, read_options


def with_folder_options(options: ReadOptions, files: Files) -> ReadOptions:
    """Returns the options with those of `files`, and of their folders. Errors: PipelineError."""
    root = options.root
    # An export of an environment reads no layer, so only the listing checks their paths.
    finder = FileFinder([] if root else files.paths, files.format == "files", files.allow_links)
    paths = files.paths if root else finder.paths
    shape = combine(files.shape, options.shape)
    if root:
        shape = combine(shape, root.shape)
        _check_patterns(root, files.shape)
    folders = {}
    for folder in dict.fromkeys(folder_of(path) for path in paths if path != STDIN):
        try:
            parents = [*_options_above(folder, finder, options)]
            own = _own_options(folder, folder in paths, finder, options)
            shape = combine(shape, own.shape)
            _check_patterns(own, files.shape)
            folders[folder] = (*parents, own)
        except (PipelineError, OSError) as error:
            finder.refuse(os.path.join(folder, OPTIONS_FILE), command_line_text(error))
    if finder.problems:
        finder.links.check_unchanged()
        raise SourceError([*dict.fromkeys(finder.problems)])

    options = replace(
        options,
        shape=shape,
        allow_encrypted=files.allow_encrypted,
        folders=folders,
        links=(*options.links, finder.links),
    )
    return replace(options, folder_patterns=tuple(_patterns_to_exclude(options, files)))


def _check_patterns(options: Options, flags: Shape) -> None:
    """Raises OptionError if the options for some pattern contradict the flags."""
    for shape in options.files.values():
        combine(flags, shape)


def folder_of(path: str) -> str:
    """Returns the folder whose options hold for a named file or folder."""
    return path if os.path.isdir(path) else os.path.dirname(path)


def check_confined(directory: str, name: str) -> None:
    """Raises PipelineError unless a name in an environment's file stays below its directory."""
    path = os.path.join(directory, name)
    top, target = Path(os.path.realpath(directory)), Path(os.path.realpath(path))
    is_written_below = not os.path.isabs(name) and os.pardir not in PurePath(name).parts
    is_below = target.is_relative_to(top) and ".git" not in target.relative_to(top).parts
    if not (is_written_below and is_below):
        raise PipelineError(
            f"{name} must be a relative path that stays below {place(directory)} and outside .git, "
            "also through links; move what it names there"
        )


def _own_options(folder: str, is_named: bool, finder: FileFinder, options: ReadOptions) -> Options:
    """`is_named` is False for the folder of a named file. Errors: PipelineError, OSError."""
    root, path = options.root, os.path.join(folder, OPTIONS_FILE)
    if root and not root.start_of(folder):
        return Options(path=path)  # the environment has read them
    finder.links.record(path)
    finder.check_options_name(folder)
    if not os.path.lexists(path):
        return Options(path=path)
    if root:
        check_confined(root.directory, root.start_of(folder) + OPTIONS_FILE)
    elif not finder.admit_named_path(path):
        return Options(path=path)
    own = read_options(path)
    if own.has_prefix(options.prefix) or (own.environments and is_named):
        raise PipelineError(_use_an_environment(own))
    return own.options


def _options_above(folder: str, finder: FileFinder, options: ReadOptions) -> Iterator[Options]:
    """Yields the patterns of each file above a folder, and reports what else would be missed."""
    root, own_path = options.root, os.path.join(folder, OPTIONS_FILE)
    has_options = os.path.lexists(own_path)
    for above in _folders_above(folder):
        # Above its directory, an environment takes over from the other options.
        is_replaced = root is not None and not root.starts_of(above)
        if root and "" in root.starts_of(above):
            continue
        for path in map(os.path.relpath, options_files(above)):
            if os.path.basename(path) != OPTIONS_FILE:
                if not (has_options or is_replaced):
                    finder.check_options_name(os.path.dirname(path))
                continue
            file = _read_above(path, finder)
            shape = file.options.shape
            patterns = Options(Shape(ignore=shape.ignore, exclude=shape.exclude), path=path)
            is_missed = not (has_options or is_replaced)
            if (file.has_prefix(options.prefix) and not is_replaced) or (
                file.environments and is_missed
            ):
                finder.refuse(path, _use_an_environment(file))
            elif is_missed and file.options != patterns:
                finder.refuse(
                    path,
                    "only `ignore` and `exclude` hold below this file, so its other options would "
                    f"not be used; import its folder, or write those that you need to {own_path}",
                )
            yield patterns


def _folders_above(folder: str) -> Iterator[str]:
    """Yields those above its written path and above its real one, within the git repository."""
    seen = set()
    for above in Path(os.path.abspath(folder)), Path(os.path.realpath(folder)):
        while above != above.parent and not os.path.exists(above / ".git"):
            above = above.parent
            if (real := os.path.realpath(above)) not in seen:
                seen.add(real)
                yield str(above)


def _read_above(path: str, finder: FileFinder) -> OptionsFile:
    """Reports a file that can't be read, because its patterns would be dropped."""
    if finder.admit_named_path(path):
        try:
            if os.path.isfile(path):
                return read_options(path)
            finder.refuse(path, "not a regular file")
        except (PipelineError, OSError) as error:
            finder.refuse(path, command_line_text(error))
    return OptionsFile(Options(path=path))


def _use_an_environment(file: OptionsFile) -> str:
    return (
        "its environments say which layers belong to which prefix; instead of naming files, "
        f"choose with --env: {', '.join(file.environments)}"
    )


def _patterns_to_exclude(options: ReadOptions, files: Files) -> Iterator[FolderPattern]:
    """A folder's patterns are written for the keys of the whole folder.

    The keys of a part of it lack the path to that part. So for the named file db.yml, and for the
    subfolder db/, the pattern db/pw must also exclude pw. A pattern for other files of the folder
    may match nothing, unless a prune takes the part for the whole.
    """
    prefix, root = options.prefix, options.root

    def below(pattern: bytes, *names: str) -> list[bytes]:
        exclusions = Exclusions(prefix, pattern)
        folders = (prefix + os.fsencode(name) for name in names if name)
        return [rest for folder in folders for rest in exclusions.relative_to(folder)]

    if root:
        for pattern in as_patterns(root.shape.exclude):
            yield FolderPattern(root.directory, [pattern])
    is_whole = options.prune or any(map(os.path.isdir, files.paths))
    for folder, (*parents, own) in options.folders.items():
        stems = [*_stems_of_named_settings(folder, options, files)]
        for parent in parents:
            starts = parent.starts_of(folder)
            paths = [start + stem for start in starts for stem in stems]
            for pattern in as_patterns(parent.shape.exclude):
                shorter = below(pattern, *starts, *stems, *paths)
                yield FolderPattern(parent.directory, [as_optional(pattern), *shorter])
        for pattern in as_patterns(own.shape.exclude):
            shorter, optional = below(pattern, *stems), as_optional(pattern)
            if root or (is_whole and not shorter):
                yield FolderPattern(own.directory, [pattern, *shorter])
            else:
                needs_match = bool(shorter) and pattern != optional
                yield FolderPattern(own.directory, [optional, *shorter], needs_match)


def _stems_of_named_settings(folder: str, options: ReadOptions, files: Files) -> Iterator[str]:
    """Yields db/ for a named file db.yml, if the folder's import would put that into its keys."""
    root = options.root and FileOptions(options.root)
    file_options = FileOptions(options.folders[folder][-1], root)
    for path in files.paths:
        if path != STDIN and path != folder and folder_of(path) == folder:
            shape = file_options.shape_of(options.shape, os.path.basename(path))
            format = files.format or detection.by_name(path)
            is_table = format == "json" and shape.key_template
            if format in detection.SETTINGS and not is_table and shape.file_names is not False:
                stem = Path(path).stem
                yield f"{stem}/"
                for profile in shape.profiles:
                    if stem.endswith(f"-{profile}"):
                        yield stem.removesuffix(f"-{profile}") + "/"
