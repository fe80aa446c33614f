"""Finds the files that belong to a profile, such as application-prod.yml.

With a chosen profile P, the file X-P.yml holds later documents of its *base file* X.yml, and so has
the same keys. Spring's names application and bootstrap always say so, and the files of its other
profiles count for nothing. For any other X, only the base file shows it. There app-db.yml may be
for another profile or for all, so it is refused.
"""

import os

from msgspec.structs import replace

from kvnode.pipeline.formats import detection
from kvnode.pipeline.source.finding.search import Found

_SPRING_NAMES = "application", "bootstrap"


def with_profiles(files: list[Found], format: str | None) -> list[Found]:
    """Returns the files with their `profile`, in the order of reading. `format` is the flag's."""
    if not any(file.shape.profiles for file in files):
        return files
    settings = [
        file
        for file in dict.fromkeys(files)
        if not file.refusal and (format or detection.by_name(file.path)) in detection.SETTINGS
    ]
    bases = {_stem(file): file for file in reversed(settings)}
    checked = _check_siblings([_with_profile(file, bases) for file in settings])
    marked = dict(zip(settings, checked, strict=True))
    return _in_order([marked.get(file, file) for file in files])


def _stem(file: Found) -> str:
    """Returns its path below its source folder, or its own name, without the extension."""
    return os.path.splitext(file.name or os.path.basename(file.path))[0]


def _base_stem(file: Found) -> str:
    return _stem(file).removesuffix(f"-{file.profile}") if file.profile else _stem(file)


def _with_profile(file: Found, bases: dict[str, Found]) -> Found:
    if not (profile := _profile_in_name(file, bases)):
        return file
    shape = file.shape
    if base := bases.get(_stem(file).removesuffix(f"-{profile}")):
        # A pattern under `files` may name only the base file.
        shape = replace(shape, file_names=base.shape.file_names)
        if base.shape.profiles and not shape.profiles:
            shape = replace(shape, documents=tuple(base.shape.profiles))
    return file._replace(profile=profile, shape=shape) if shape.profiles else file


def _profile_in_name(file: Found, bases: dict[str, Found]) -> str:
    first_word, _, rest = os.path.basename(_stem(file)).partition("-")
    if first_word in _SPRING_NAMES:
        return rest
    words = _stem(file).split("-")
    for count in range(1, len(words)):
        base, profile = bases.get("-".join(words[:count])), "-".join(words[count:])
        if base and profile in (file.shape.profiles or base.shape.profiles):
            return profile
    return ""


def _check_siblings(files: list[Found]) -> list[Found]:
    """Refuses a folder's app-prod.yml beside app.yml and the chosen app-dev.yml.

    If a shell's * has named all three, app-dev.yml does not count as a profile's file.
    """
    checked = {file: file for file in files}
    for chosen in files:
        base = _base_stem(chosen)
        if not chosen.profile or os.path.basename(base) in _SPRING_NAMES:
            continue
        for other in files:
            if other.profile or not _stem(other).startswith(f"{base}-"):
                continue
            if other.name:
                reason = (
                    f"it may be for another profile, as {chosen.path} is for {chosen.profile}; "
                    "if it is for all profiles, rename it"
                )
                checked[other] = other._replace(refusal=reason, may_be_for_others=True)
            elif not chosen.name:
                checked[chosen] = chosen._replace(profile="")
    return [*checked.values()]


def _in_order(files: list[Found]) -> list[Found]:
    """In a folder, the profiles follow their base file, as they were chosen. Named files stay."""
    places = {(file.folder, _base_stem(file)): number for number, file in enumerate(files)}
    places |= {(file.folder, _stem(file)): number for number, file in enumerate(files)}

    def position(number: int) -> tuple[int, int]:
        file = files[number]
        if not (file.name and file.profile in file.shape.profiles):
            return number, -1
        return places[file.folder, _base_stem(file)], file.shape.profiles.index(file.profile)

    return [files[number] for number in sorted(range(len(files)), key=position)]
