"""Reads a source of files, and checks that each file and each option has had its effect."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats.detection import SETTINGS
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.spring_profiles import is_for_another_profile, profile_of_file
from kvnode.pipeline.keys import patterns_below
from kvnode.pipeline.selection import OPTIONAL, nothing_selected
from kvnode.pipeline.source.contents import SourceContents
from kvnode.pipeline.source.finding.listing import Listing, Root, list_files
from kvnode.pipeline.source.finding.search import Found, unreadable
from kvnode.pipeline.source.options import NO_OPTIONS, OPTIONS_FILE, STDIN, Files, ReadOptions
from kvnode.pipeline.source.options_file import Options
from kvnode.pipeline.source.parsed_files import parse_files
from kvnode.pipeline.source.parsing.file_parser import EXTRACT_ROWS
from kvnode.pipeline.source.problems import FatalProblem, SourceFile
from kvnode.pipeline.source.stages import Part, collect, finish

_NO_KEYS = "it has no keys, as after a failed command, so repair it"
_NO_KEYS_IN_JSON = f"{_NO_KEYS}; if it is a setting that is only [], rename it to end in .yml"
_NO_ROWS = "it has no rows; if that is intended, add --allow-empty"
_EMPTY_VALUE = (
    "it is empty, and would replace a value that is not; if that is intended, add --allow-empty"
)


def read_files(files: Files, options: ReadOptions, root: Root | None = None) -> SourceContents:
    """`root` is given if the files are an environment's layers.

    Errors: SourceError, PipelineError, OSError.
    """
    listing = list_files(files, options, root)
    options = replace(options, shape=listing.shape, allow_encrypted=files.allow_encrypted)
    allowance = Allowance()
    readable = [found for found in listing.files if not found.refusal]
    collected = collect(parse_files(readable, files, options, allowance), options, allowance)
    listing.links.check_unchanged()
    if root:
        root.links.check_unchanged()

    problems = [*listing.problems, *_refused_files(listing)]
    empty_parts = []
    if options.prune or options.override:
        for found, part in zip(readable, collected.parts, strict=True):
            if _is_empty_table(part):
                empty_parts.append(Problem(part.file.path, 0, _NO_ROWS))
            elif _is_keyless(part, options):
                cause = _NO_KEYS_IN_JSON if part.file.format == "json" else _NO_KEYS
                reason = f"{cause}; {listing.how_to_ignore(found)}"
                problems.append(FatalProblem(part.file.path, 0, reason))

    # What an invalid file has is unknown, so its problem is the one to report.
    if not problems and (options.skip_invalid or not collected.problems):
        _require_table(files, collected.parts)
        _require_profiles(files, listing, collected.parts)

    problems += _files_of_other_profiles(readable)
    contents = finish(collected, options, allowance, problems)
    return replace(
        contents,
        paths=[os.path.realpath(path) for path in listing.paths if path != STDIN],
        piped=listing.is_piped,
        exclude=_patterns_to_exclude(listing, collected.files, options),
        options=_options_in_force(listing),
        empty_parts=empty_parts,
        empty_values=_empty_values(contents, readable) if files.format == "files" else {},
    )


def _options_in_force(listing: Listing) -> dict[str, Any]:
    """Returns the options for all files, and what each folder's .kvnode.yml sets."""
    of_folders = {
        os.path.join(path, OPTIONS_FILE): written
        for path, folder in listing.folders.items()
        if (written := Options(folder.options, folder.file_options.by_pattern).as_written())
    }
    options = Options(listing.shape).as_written()
    return options | {"options-of-layers": of_folders} if of_folders else options


def _refused_files(listing: Listing) -> Iterator[Problem]:
    for found in listing.files:
        if found.refusal:
            yield unreadable(found.path, f"{found.refusal}; {listing.how_to_ignore(found)}")


def _files_of_other_profiles(files: list[Found]) -> Iterator[Problem]:
    """Among several named files, application-prod.yml would give its values to the profile dev."""
    for found in files if len(files) > 1 else ():
        if not found.name and is_for_another_profile(found.path, found.shape.profiles):
            reason = (
                f"it is for the profile {profile_of_file(found.path)}, which is not chosen; "
                "don't name it, or add that profile to --documents"
            )
            yield FatalProblem(found.path, 0, reason)


def _is_empty_table(part: Part) -> bool:
    """Data warehouses write such parts on purpose."""
    return part.file.format in ("csv", "jsonl", "parquet") and not (part.has_keys or part.problems)


def _is_keyless(part: Part, options: ReadOptions) -> bool:
    """A failed `sops -d` leaves an empty file, which looks as if all its keys had been removed.

    A prune would delete them, and an earlier layer's defaults would replace their values.
    """
    is_refused_anyway = not part.file.format or (part.problems and not options.skip_invalid)
    return not (part.has_keys or is_refused_anyway)


def _empty_values(contents: SourceContents, files: list[Found]) -> dict[bytes, Problem]:
    """With the format `files`, an empty file has a key. It must not replace a password."""
    return {
        record.key: Problem(files[record.file].path, 0, _EMPTY_VALUE)
        for record in contents.records
        if not record.value
    }


def _require_table(files: Files, parts: list[Part]) -> None:
    """A template in .kvnode.yml may stay unused, because settings can be imported alone."""
    has_keys = any(part.has_keys for part in parts)
    if files.shape.key_template and has_keys and not any(part.file.is_table for part in parts):
        explanation = (
            f"it needs a table: CSV, Parquet, JSONL or a JSON array of objects; {EXTRACT_ROWS}"
        )
        raise nothing_selected("--key-template", explanation)


def _require_profiles(files: Files, listing: Listing, parts: list[Part]) -> None:
    """With a mistyped profile, the import would publish the defaults."""
    known = {profile for part in parts for profile in part.profiles}
    needs_none = not (known or files.shape.profiles or listing.is_whole)
    if needs_none or not parts:
        return
    of_files = {profile_of_file(part.file.path) for part in parts}
    for profile in dict.fromkeys(name for found in listing.files for name in found.shape.profiles):
        if profile not in known and profile not in of_files:
            others = ", ".join(sorted(known)) or "none"
            explanation = f"no document is for the profile {profile}; the source has {others}"
            raise nothing_selected("--documents", explanation)


def _patterns_to_exclude(
    listing: Listing, files: list[SourceFile], options: ReadOptions
) -> list[str]:
    """A folder's patterns are written for the keys of the whole folder.

    A named file need not have those keys, unless it is to prune. And its keys lack its name, so for
    db.yml, the pattern db/pw must also exclude pw.
    """
    named_settings = [
        file.path
        for file in files
        if not file.name
        and file.format in SETTINGS
        and (file.shape or NO_OPTIONS).file_names is not False
    ]
    patterns = []
    for path, folder in listing.folders.items():
        stems = [Path(file).stem for file in named_settings if os.path.dirname(file) == path]
        for pattern in folder.options.exclude:
            bare = pattern.removeprefix(OPTIONAL)
            shorter = {
                rest for stem in stems for rest in patterns_below(stem, bare, options.prefix)
            }
            may_be_unused = shorter or not (listing.is_whole or options.prune)
            patterns.append(OPTIONAL + bare if may_be_unused else pattern)
            patterns += [OPTIONAL + rest for rest in sorted(shorter - {bare})]
    return patterns
