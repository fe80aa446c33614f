"""Chooses between the binaries and the sources of typed modules, and refuses useless patches.

Compiled code reaches whatever a .pxd file declares directly, and would ignore a patch of it. After
`install`, such a patch raises TypeError. To patch it anyway, run the sources: with the mark
`from_source` for one test, or with KVNODE_FROM_SOURCE=1 for a whole process.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from types import ModuleType

from kvnode.base.typed_modules import SOURCE_VARIABLE, SourceFinder, runs_from_source


class GuardedModule(ModuleType):
    def __setattr__(self, name: str, value: object) -> None:
        names, old = vars(self), vars(self).get(name)
        is_declared = name not in names or name in names.get("__pyx_capi__", ())
        is_own_class = isinstance(old, type) and old.__module__ == self.__name__
        if is_declared or is_own_class or isinstance(old, GuardedModule):
            raise TypeError(
                f"compiled code would ignore a patch of {self.__name__}.{name}: see "
                "docs/internals/building.md#typed-modules"
            )
        super().__setattr__(name, value)


class GuardingLoader(ExtensionFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.__class__ = GuardedModule


class Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith("kvnode.") else None
        if spec and isinstance(spec.loader, ExtensionFileLoader):
            spec.loader = GuardingLoader(name, spec.origin)
        return spec


def install() -> None:
    """Guards kvnode's compiled modules, and makes later imports obey KVNODE_FROM_SOURCE."""
    if Finder in sys.meta_path:
        return
    sys.meta_path.insert(0, Finder)
    for name, module in list(sys.modules.items()):
        if name.startswith("kvnode.") and isinstance(module.__spec__.loader, ExtensionFileLoader):
            module.__class__ = GuardedModule
    if runs_from_source():  # a test may import Raft without kvnode.server, which would do this
        use_source()


def use_source() -> None:
    """Selects the sources. Call it before the node's modules are imported."""
    os.environ[SOURCE_VARIABLE] = "1"
    sys.meta_path.insert(0, SourceFinder())
