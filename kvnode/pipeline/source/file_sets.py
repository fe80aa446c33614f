"""Reads a source of files, and checks that each file and each option has had its effect."""

import os
from collections.abc import Iterator
from dataclasses import replace

from kvnode.pipeline.errors import Problem, place
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.keys import printable
from kvnode.pipeline.selection import OPTIONAL, nothing_selected
from kvnode.pipeline.source.contents import SourceContents
from kvnode.pipeline.source.finding.listing import Listing, list_files
from kvnode.pipeline.source.finding.search import Found, unreadable
from kvnode.pipeline.source.ignoring import ignore_pattern
from kvnode.pipeline.source.options import NO_OPTIONS, OPTIONS_FILE, STDIN, Files, ReadOptions
from kvnode.pipeline.source.parsed_files import parse_files
from kvnode.pipeline.source.parsing.file_parser import EXTRACT_ROWS
from kvnode.pipeline.source.problems import FatalProblem, SourceFile, check_problems, fatal_at
from kvnode.pipeline.source.stages import Part, collect, finish

_NO_KEYS = "it has no keys, as after a failed command, so repair it"
_NO_ROWS = "it has no rows; if that is intended, add --allow-empty"
_EMPTY_VALUE = (
    "it is empty, and would replace a value that is not; if that is intended, add --allow-empty"
)


def read_files(files: Files, options: ReadOptions) -> SourceContents:
    """`options` must be resolved for these files. Errors: SourceError, PipelineError, OSError."""
    listing = list_files(files, options)
    allowance = Allowance()
    readable = [found for found in listing.files if not found.refusal]
    collected = collect(parse_files(readable, files, options, allowance), options, allowance)
    for links in (*options.links, listing.links):
        links.check_unchanged()

    problems = [*listing.problems, *_refused_files(listing, options)]
    empty_parts = []
    if options.prune or options.override:
        for found, part in zip(readable, collected.parts, strict=True):
            if _is_empty_table(part):
                empty_parts.append(Problem(part.file.path, 0, _NO_ROWS))
            elif _is_keyless(part, options):
                problems.append(FatalProblem(part.file.path, 0, _explain_keyless(found, part)))

    # What an invalid file has is unknown, so its problem is the one to report.
    if not problems and (options.skip_invalid or not collected.problems):
        _require_table(files, collected.parts)
        _require_profiles(files, listing, collected.parts)

    problems += _files_of_other_profiles(readable)
    contents = finish(collected, options, allowance, problems)
    check_problems([*_missed_by_profile(contents, collected.files, options)], skip_invalid=False)
    return replace(
        contents,
        paths=[os.path.realpath(path) for path in listing.paths if path != STDIN],
        piped=listing.is_piped,
        files=[file.path for file in collected.files],
        empty_parts=empty_parts,
        empty_values=_empty_values(contents, readable) if files.format == "files" else {},
    )


def _refused_files(listing: Listing, options: ReadOptions) -> Iterator[Problem]:
    for found in listing.files:
        if found.refusal:
            advice = listing.how_to_ignore(found, options)
            yield unreadable(found.path, f"{found.refusal}; {advice}")


def _files_of_other_profiles(files: list[Found]) -> Iterator[Problem]:
    """Among several named files, application-prod.yml would give its values to the profile dev."""
    for found in files if len(files) > 1 else ():
        if found.profile and not (found.name or found.profile in found.shape.profiles):
            reason = (
                f"it is for the profile {found.profile}, which is not chosen; "
                "don't name it, or add that profile to --documents"
            )
            yield FatalProblem(found.path, 0, reason)


def _missed_by_profile(
    contents: SourceContents, files: list[SourceFile], options: ReadOptions
) -> Iterator[Problem]:
    """The pattern application-dev/pw is meant for the key that the file gives as application/pw."""
    exclusions = options.exclusions()
    starts = {
        file.number: options.prefix + os.fsencode(file.stem)
        for file in files
        if file.profile and file.name and (file.shape or NO_OPTIONS).file_names is not False
    }
    for record in contents.records if starts and exclusions.patterns else ():
        if (start := starts.get(record.file)) and record.key not in exclusions:
            suffix = os.fsencode(f"-{files[record.file].profile}")
            excluded = start + suffix + record.key.removeprefix(start)
            if excluded in exclusions:
                reason = (
                    f"{printable(excluded)} is excluded, but a profile's file has the keys of its "
                    f"base file; add a pattern that matches {printable(record.key)}"
                )
                yield fatal_at(files, record, reason)


def _is_empty_table(part: Part) -> bool:
    """Data warehouses write such parts on purpose."""
    return part.file.format in ("csv", "jsonl", "parquet") and not (part.has_keys or part.problems)


def _is_keyless(part: Part, options: ReadOptions) -> bool:
    """A failed `sops -d` leaves an empty file, which looks as if all its keys had been removed.

    A prune would delete them, and an earlier layer's defaults would replace their values.
    """
    is_refused_anyway = not part.file.format or (part.problems and not options.skip_invalid)
    is_excused = part.has_only_comments and (part.file.shape or NO_OPTIONS).allow_comments_only
    return not (part.has_keys or is_refused_anyway or is_excused)


def _explain_keyless(found: Found, part: Part) -> str:
    """It never advises a pattern to ignore, which would also hide the keys that the file gains."""
    if not os.path.isfile(found.path):
        return _NO_KEYS
    advice = [_NO_KEYS, "if it should have none, delete it"]
    if part.file.format == "json":
        advice.append("if it is a setting that is only [], rename it to end in .yml")
    if part.has_only_comments:
        pattern = OPTIONAL + ignore_pattern(found.name or os.path.basename(found.path))
        options = place(os.path.join(found.folder or os.path.dirname(found.path), OPTIONS_FILE))
        entry = f"files: {{'{pattern}': {{allow-comments-only: true}}}}"
        advice.append(f"to keep it with only comments, add `{entry}` to {options}")
    return "; ".join(advice)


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
    of_files = {part.file.profile for part in parts}
    for profile in dict.fromkeys(name for found in listing.files for name in found.shape.profiles):
        if profile not in known and profile not in of_files:
            others = ", ".join(sorted(known)) or "none"
            explanation = f"no document is for the profile {profile}; the source has {others}"
            raise nothing_selected("--documents", explanation)
