"""Makes `typing.get_type_hints` work for the wrappers of the client's public methods.

The clients import watches, mirrors and locks on first use, so that a command starts quickly. Their
annotations therefore name classes that their modules lack. Python asks a function's `__annotate__`
only when someone wants the annotations, so those classes can be imported then.
"""

from annotationlib import Format
from collections.abc import Callable
from importlib import import_module
from typing import Any, get_type_hints

_LATE_MODULES = "kvnode.client.blocking", "kvnode.client.recipes.health_checks"
"""Between them, they have each name that the clients import only for type checkers."""


def annotator(function: Any) -> Callable[[int], dict[str, Any]]:
    """Returns the `__annotate__` for a wrapper of `function`, whose annotations are strings."""

    def annotate(format: int) -> dict[str, Any]:
        if format == Format.STRING:
            return dict(function.__annotations__)
        names: dict[str, Any] = {}
        for module in _LATE_MODULES:
            names |= vars(import_module(module))
        return get_type_hints(function, names | function.__globals__)

    return annotate
