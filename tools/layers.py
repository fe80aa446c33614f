"""The layers of the package, and the checks of its imports. `make lint` runs them.

The checks read imports as text. So cimports, stubs and imports inside functions count too.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path


class Product(Enum):
    """kvnode is a node, and a client with tools. Neither of the two imports the other."""

    BUILT_ON_BOTH = auto()
    NODE = auto()
    TOOLS = auto()
    SHARED = auto()

    def may_import(self, other: Product) -> bool:
        return self is Product.BUILT_ON_BOTH or other in (self, Product.SHARED)


BUILT_ON_BOTH, NODE, TOOLS, SHARED = Product

LAYERS: tuple[dict[str, Product], ...] = (
    {"__main__": BUILT_ON_BOTH, "testing": BUILT_ON_BOTH},
    {"cli": BUILT_ON_BOTH},
    {"live_migration": BUILT_ON_BOTH},
    {"conformance": BUILT_ON_BOTH, "restore_check": BUILT_ON_BOTH, "console": TOOLS},
    {"server": NODE, "backup": TOOLS},
    {"etcd_files": NODE, "pipeline": TOOLS, "loadgen": TOOLS},
    {"storage": NODE, "sidecar": TOOLS},
    {"state": NODE, "__init__": TOOLS},
    {"raft": NODE, "client": TOOLS},
    {"net": SHARED, "etcd_snapshot": SHARED},
    {"proto": SHARED, "config": SHARED},
    {"_core.state": NODE},
    {"_core.auth": NODE},
    {"_core.lease": NODE},
    {"_core.txn": NODE},
    {"_core.mvcc": NODE},
    {"_core.storage": NODE, "_core.wal": NODE, "_core.codec": SHARED},
    {"_core.bytes": SHARED},
    {"_core.shared": SHARED},
    {"base": SHARED},
)
"""A package imports only from the rows below its own. `__init__` is what `kvnode` exports."""

DISCOVERY = Path("kvnode/server/bootstrap/discovery.py"), "client"
"""The one exception: with --discovery-endpoints, a new member is a client of another cluster."""

_ROWS = {package: row for row, packages in enumerate(LAYERS) for package in packages}
_PRODUCTS = {package: product for packages in LAYERS for package, product in packages.items()}
_IMPORT = re.compile(
    r"^[ \t]*(?:from +([\w.]+) +)?c?import +(\([^)]*\)|(?:\\\n|[^\n#])+)", re.MULTILINE
)

type Imports = Mapping[Path, list[str]]
"""The full names that each file imports from kvnode, by the file's path in the repository."""
type Graph = Mapping[str, set[str]]


def read_imports(root: Path, files: Iterable[Path]) -> Imports:
    """Reads the files of the package among `files`, which are in the repository at `root`."""
    imports = {}
    for file in files:
        place = file.relative_to(root)
        if place.parts[0] == "kvnode" and file.suffix != ".h":
            names = _imported_names(file.read_text(), ".".join(place.parent.parts))
            imports[place] = [name for name in names if name.partition(".")[0] == "kvnode"]
    return imports


def _imported_names(text: str, folder: str) -> list[str]:
    found = []
    for package, names in _IMPORT.findall(text):
        prefix = resolve_name(package, folder) + "." if package else ""
        found += [prefix + name for name in re.sub(r"#.*|\bas +\w+|[(),\\]", " ", names).split()]
    return found


def _module_of(place: Path) -> str:
    return ".".join(place.with_suffix("").parts)


def _maybe_package_of(name: str) -> str | None:
    """Returns the entry of LAYERS that contains a module, or a name in one."""
    return next((entry for entry in _ROWS if f"{name}.".startswith(f"kvnode.{entry}.")), None)


def layer_findings(imports: Imports) -> list[str]:
    """Returns a line for each import that LAYERS forbids."""
    findings = []
    for place, names in imports.items():
        source = _maybe_package_of(_module_of(place))
        if source is None:
            # `_core` itself has no layer, so its `__init__` must import nothing.
            if names or place.stem != "__init__":
                findings.append(f"{place}: add its package to LAYERS in tools/layers.py")
            continue
        for name in names:
            target = _maybe_package_of(name) or "__init__"
            if target == source or name == "kvnode.__version__" or (place, target) == DISCOVERY:
                continue
            if _ROWS[target] <= _ROWS[source]:
                findings.append(f"{place}: {source} must not import {name}")
            elif not _PRODUCTS[source].may_import(_PRODUCTS[target]):
                findings.append(f"{place}: {name} belongs to the other product")
    return findings


def cycle_findings(imports: Imports) -> list[str]:
    """Returns a cycle between modules, or one for each folder whose entries import each other."""
    modules = {_module_of(place).removesuffix(".__init__") for place in imports}
    between_modules: dict[str, set[str]] = defaultdict(set)
    for place, names in imports.items():
        module = _module_of(place).removesuffix(".__init__")
        targets = {name if name in modules else name.rpartition(".")[0] for name in names}
        between_modules[module] |= targets - {module}
    return _cycle_in(between_modules) or [
        cycle for graph in _graphs_of_folders(between_modules) for cycle in _cycle_in(graph)
    ]


def _graphs_of_folders(between_modules: Graph) -> Iterable[Graph]:
    """Returns the imports between the files and subfolders of each folder.

    An import counts in the innermost folder that has both modules. For example, one from a.b.c
    to a.d.e is an import from a.b to a.d.
    """
    graphs: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for module, targets in between_modules.items():
        for target in targets:
            folder = ""
            for source_part, target_part in zip(module.split("."), target.split("."), strict=False):
                if source_part != target_part:
                    graphs[folder][folder + source_part].add(folder + target_part)
                    break
                folder += f"{source_part}."
    return graphs.values()


def _cycle_in(graph: Graph) -> list[str]:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return ["import cycle: " + " <- ".join(error.args[1])]
    return []
