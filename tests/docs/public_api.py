"""Finds the public Python API in the imported modules, with its signatures and docstrings.

The API consists of the exported names, and of each class and type alias that their annotations
name. Python discards the docstrings of attributes, so only those are read from the source.
"""

import ast
import inspect
import os
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from functools import cache, cached_property
from importlib import import_module
from itertools import zip_longest
from typing import Any
from unittest.mock import patch

from kvnode.client.blocking import _InnerAttribute
from kvnode.client.results import CountResult
from kvnode.loadgen import api

CONSTRUCTED = {
    "AsyncClient",
    "Client",
    "Credentials",
    "Environment",
    "Files",
    "RangeGuard",
    "Store",
    "Table",
    "Target",
}
"""The classes whose constructors are public. Programs get the other objects from calls."""
INTERNAL = {
    "AppliedError": "maybe_of_text",
    "AsyncWatch": "created_at id",
    "ConflictError": "details",
    "Credentials": "checked context curve_keys encrypts imply_tls require_effect unused",
    "Environment": "arguments check_prefix files in_force max_deletes root shape",
    "Files": "paths shape",
    "LoadTest": "assessment",
    "RequestError": "of_grpc",
    "Result": "decode",
    "Target": "curve_keys endpoints log_in tls",
    "WorkloadUser": "abstract on_start on_stop tasks wait_for_load",
}
"""Members that lack a leading underscore only because other modules or Locust use them."""
INTERNAL_TYPES = {"Guard", "Kind", "RecordedPast"}
"""Types in public signatures whose members only kvnode uses."""


@dataclass
class Entry:
    """A function, class, type alias, method or attribute."""

    name: str
    module: str
    doc: str
    value: Any = None
    """The function or the class. It is None for an attribute and for an alias."""
    annotation: str = ""
    """An attribute's type, or an alias's definition."""
    members: dict[str, Entry] = field(default_factory=dict)

    @property
    def is_class(self) -> bool:
        return inspect.isclass(self.value)

    def type_names(self) -> list[str]:
        """Returns the identifiers in its annotations, or the names of an error's base classes."""
        if self.is_class:
            is_error = issubclass(self.value, Exception)
            return [base.__name__ for base in self.value.__bases__ if is_error]
        text = str(inspect.signature(self.value)) if self.value else self.annotation
        return re.findall(r"\b[A-Z][a-z]\w*", text)


@cache
def _syntax(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(import_module(module)))


def _assignments(body: list[ast.stmt]) -> Iterator[tuple[str, Any, str]]:
    """Yields each assigned name, with its statement and the docstring that follows it."""
    for statement, following in zip_longest(body, body[1:]):
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            target = statement.targets[0] if isinstance(statement, ast.Assign) else statement.target
            doc = ast.get_docstring(ast.Module([following], [])) or ""
            for name in target.elts if isinstance(target, ast.Tuple) else [target]:
                yield ast.unparse(name), statement, doc


def _attributes(owner: type) -> Iterator[Entry]:
    """Yields what the body of a class and its __init__ declare."""
    [body] = (
        node.body
        for node in _syntax(owner.__module__).body
        if isinstance(node, ast.ClassDef) and node.name == owner.__name__
    )
    found = list(_assignments(body))
    for node in body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            found += [item for item in _assignments(node.body) if item[0].startswith("self.")]
    parameters = getattr(owner.__init__, "__annotations__", {})
    for name, statement, doc in found:
        if isinstance(statement, ast.AnnAssign):
            annotation = ast.unparse(statement.annotation)
        elif isinstance(statement.value, ast.Constant):
            annotation = type(statement.value.value).__name__
        else:
            annotation = parameters.get(ast.unparse(statement.value), "")
        yield Entry(name.removeprefix("self."), owner.__module__, doc, annotation=annotation)


def _own_members(owner: type) -> dict[str, Entry]:
    members = {entry.name: entry for entry in _attributes(owner)}
    for name in vars(owner):
        value = getattr(owner, name, None)
        doc, module = inspect.getdoc(value) or "", owner.__module__
        if isinstance(value, Enum):
            del members[name]
        elif inspect.isfunction(value) or inspect.ismethod(value):
            members.pop(name, None)
            members[name] = Entry(name, value.__module__, doc, value)
        elif isinstance(value, property | cached_property):
            getter = value.fget if isinstance(value, property) else value.func
            members[name] = Entry(name, module, doc, annotation=getter.__annotations__["return"])
        elif isinstance(value, _InnerAttribute):
            members[name].doc = doc
    return members


def own_bases(kind: type) -> list[type]:
    """Returns a class and those of its base classes that belong to kvnode."""
    return [base for base in kind.__mro__ if base.__module__.startswith("kvnode.")]


def internal_members(kind: type) -> set[str]:
    return {name for base in own_bases(kind) for name in INTERNAL.get(base.__name__, "").split()}


def _describe(value: Any) -> Entry:
    doc = inspect.cleandoc(value.__doc__ or "")
    if doc.startswith(f"{value.__name__}("):  # the default of a dataclass or a named tuple
        doc = ""
    entry = Entry(value.__name__, value.__module__, doc, value)
    if entry.is_class and entry.name not in INTERNAL_TYPES:
        internal = internal_members(value)
        for base in own_bases(value):
            for name, member in _own_members(base).items():
                if name[0] != "_" and name not in internal:
                    entry.members.setdefault(name, member)
    return entry


@cache
def _maybe_find_type(name: str, module: str) -> Entry | None:
    """Returns kvnode's class or alias that a module knows by this name, if only for mypy."""
    if not module.startswith("kvnode."):
        return None
    for node in ast.walk(_syntax(module)):
        if isinstance(node, ast.ImportFrom) and name in (alias.name for alias in node.names):
            return _maybe_find_type(name, node.module)
        if isinstance(node, ast.ClassDef) and node.name == name:
            return _describe(getattr(sys.modules[module], name))
    for assigned, statement, doc in _assignments(_syntax(module).body):
        if assigned == name:
            return Entry(name, module, doc, annotation=ast.unparse(statement.value))
    return None


def _with_their_types(values: Iterable[Any]) -> list[Entry]:
    entries = [_describe(value) for value in dict.fromkeys(values)]
    known = {(entry.module, entry.name) for entry in entries}
    for entry in entries:  # the list grows
        parts = [entry, *entry.members.values()]
        if entry.name in CONSTRUCTED:
            parts.append(Entry("__init__", entry.module, "", entry.value.__init__))
        for part in parts:
            for name in part.type_names():
                found = _maybe_find_type(name, part.module)
                if found and (found.module, found.name) not in known:
                    known.add((found.module, found.name))
                    entries.append(found)
    return entries


@cache
def exported() -> dict[str, Any]:
    """Returns the objects that programs import, by their full names."""
    with patch.dict(os.environ, LOCUST_SKIP_MONKEY_PATCH="1"):  # gevent would affect other tests
        locust_user = import_module("kvnode.loadgen.locust_user")
    return {
        f"{package.__name__}.{name}": getattr(package, name)
        for package in map(import_module, ("kvnode", "kvnode.pipeline"))
        for name in package.__all__
    } | {
        f"{value.__module__}.{value.__name__}": value
        for value in (api.measure, api.compare, locust_user.WorkloadUser)
    }


@cache
def public_api() -> list[Entry]:
    # `range` returns a CountResult as a RangeResult, so no annotation names it.
    return _with_their_types([*exported().values(), CountResult])
