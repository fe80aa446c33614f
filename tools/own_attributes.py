"""Finds Python code that assigns an attribute of another object.

A class assigns only its own attributes, so that it alone has to keep them consistent. Anyone may
assign the fields of a *plain record*: a class whose methods assign nothing after its creation.

The search goes by the names of attributes, not by types. So it misses an attribute if a plain
record in the same module, or in an imported one, has a field of that name.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping

CONSTRUCTORS = ("__init__", "__post_init__")


def _assignments(tree: ast.AST) -> Iterator[ast.Attribute]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node


def _is_own(target: ast.Attribute) -> bool:
    return isinstance(target.value, ast.Name) and target.value.id in ("self", "cls")


def _own_names(tree: ast.AST) -> set[str]:
    return {target.attr for target in _assignments(tree) if _is_own(target)}


def _fields(definition: ast.ClassDef) -> set[str]:
    annotated = (node for node in definition.body if isinstance(node, ast.AnnAssign))
    return _own_names(definition) | {ast.unparse(node.target) for node in annotated}


def _is_record(definition: ast.ClassDef) -> bool:
    return not any(
        _own_names(node)
        for node in definition.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.name not in CONSTRUCTORS
    )


def _imported_modules(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def foreign_assignments(modules: Mapping[str, ast.Module]) -> Iterator[tuple[str, ast.Attribute]]:
    """Yields each assignment that breaks the rule, with the name of its module."""
    protected: set[str] = set()
    record_fields: dict[str, set[str]] = {name: set() for name in modules}
    for name, tree in modules.items():
        for node in tree.body:
            if isinstance(node, ast.ClassDef):
                (record_fields[name] if _is_record(node) else protected).update(_fields(node))

    for name, tree in modules.items():
        visible = [name, *_imported_modules(tree)]
        allowed = {field for module in visible for field in record_fields.get(module, ())}
        for target in _assignments(tree):
            if not _is_own(target) and target.attr in protected and target.attr not in allowed:
                yield name, target
