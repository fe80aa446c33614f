"""Holds a template and all that it can include, as they were at one moment.

Rendering reads no file, so a half-edited template can't go live when a key changes. If a template
computes the name of a file, as in `{% include key("kind") ~ ".j2" %}`, its whole folder is read.
"""

import os
import re
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

from jinja2 import BaseLoader, Environment, Template, TemplateNotFound, meta, nodes

from kvnode.base.limits import TEMPLATE_FOLDER_BYTES_MAX, TEMPLATE_FOLDER_ENTRIES_MAX
from kvnode.sidecar.type_checks import add_checks


class TemplateFiles(BaseLoader):
    """A loader that has only the files that `read` has found below `folder`."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._files: dict[Path, bytes | OSError] = {}  # an error counts when the file is used
        self._sources: set[str] = set()  # only templates: the folder may also hold their output

    def read(self, jinja: Environment, name: str) -> None:
        """Reads a template, and the files that it includes, imports or extends.

        Errors: TemplateSyntaxError; ValueError if one is not UTF-8, or the folder is too large.
        """
        names: list[str | None] = [name]  # it grows during the loop; None is a computed name
        for included in filter(None, names):
            path = self._path(included)
            if (
                ".." not in included.split("/")
                and self._is_new_file(path)
                and self._read_file(path)
            ):
                jinja.get_template(included)  # only compiling finds an unknown filter
                names += meta.find_referenced_templates(self._parse(jinja, included))
        if None in names:
            self._read_folder()

    def mentions(self, text: str) -> bool:
        """Returns whether a template has this text, and not only as a part of a word."""
        sources = (source for source in self._sources if text in source)
        return any(re.search(rf"(?<!\w){re.escape(text)}(?!\w)", source) for source in sources)

    def load(
        self, environment: Environment, name: str, globals: MutableMapping[str, Any] | None = None
    ) -> Template:
        parsed = self._parse(environment, name)
        add_checks(parsed)
        parsed.set_environment(environment)  # for the new nodes
        code = environment.compile(parsed, name, str(self._path(name)))
        return Template.from_code(environment, code, globals or {})

    def _parse(self, jinja: Environment, name: str) -> nodes.Template:
        path = self._path(name)
        data = self._files.get(path)
        if data is None:
            raise TemplateNotFound(name)
        if isinstance(data, OSError):
            raise data.with_traceback(None)
        source = data.decode()
        self._sources.add(source)
        # Jinja2 gives every line this ending, so take that of the first.
        jinja.newline_sequence = "\r\n" if source.partition("\n")[0].endswith("\r") else "\n"
        return jinja.parse(source, name, str(path))

    def _path(self, name: str) -> Path:
        return self._folder / name.lstrip("/")

    def _is_new_file(self, path: Path) -> bool:
        return path not in self._files and os.path.isfile(path)

    def _read_file(self, path: Path) -> bool:
        """Returns whether the file could be read."""
        try:
            self._files[path] = path.read_bytes()
        except OSError as error:
            self._files[path] = error
            return False
        return True

    def _read_folder(self) -> None:
        entry_count = size = 0
        for parent, folders, names in os.walk(self._folder, followlinks=True):
            folders[:] = [name for name in folders if not name.startswith(".")]
            paths = list(filter(self._is_new_file, (Path(parent, name) for name in names)))
            entry_count += len(folders) + len(names)
            size += sum(map(os.path.getsize, paths))
            if entry_count > TEMPLATE_FOLDER_ENTRIES_MAX or size > TEMPLATE_FOLDER_BYTES_MAX:
                raise ValueError(
                    f"it computes the name of a template, so all of {self._folder} must be read, "
                    f"but that has over {TEMPLATE_FOLDER_ENTRIES_MAX:,} files or "
                    f"{TEMPLATE_FOLDER_BYTES_MAX >> 20} MiB; give the templates their own folder"
                )
            for path in paths:
                self._read_file(path)
