"""Decides which nodes of a tree become keys, and hands them to the codec (recipes/key_codec).

A map or a list becomes a folder if its entries get keys of their own. Any other tree node becomes
one value. A node's depth counts from the root of its document. The depth is None outside of
documents: for the directories above them, and in env and properties files.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvnode.base.limits import METADATA_BYTES_MAX
from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_codec import Codec, Path
from kvnode.client.recipes.key_types import runs_of
from kvnode.client.recipes.spellings import has_exponent, is_json
from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.reading import Allowance, FormatError
from kvnode.pipeline.formats.tree import LIST, MAP, STRING, Node, kind_of

_LOSES_TYPE = (
    "a value such as yes, off, 0644, .inf or !!binary would come back as text, which --exact "
    "does not allow; write true, false or a decimal number, or put it in quotes"
)
_TOO_MUCH_METADATA = (
    f"its types need more than {METADATA_BYTES_MAX} bytes of metadata, so it would not come back "
    "as written; put values such as no, 0644 and dates in quotes, or use numbered lists"
)
_STRINGS_IN_JSON = tree.AMBIGUOUS, tree.UNQUOTED, *tree.TEXTS
_FOLDERS_DEEP_MAX = 1000  # aliases can nest deeper than any parser allows

_Value = tuple[str, bytes, tuple[int, ...]]
"""The fields of the codec's Value. A plain tuple is made several times as fast."""


@dataclass(eq=False)
class UnfitNode(Exception):
    """A node can't be stored so that it comes back."""

    node: Node
    reason: str


@dataclass(frozen=True, slots=True)
class Layout:
    """The way in which a tree is split into keys.

    json_depth: a map or a list of this depth is one value.
    empty_map: the value of an empty map, instead of {}.
    single_values: the keys at which a map or a list is one value, whatever its depth.
    """

    codec: Codec
    json_depth: int | None = None
    empty_map: str | None = None
    single_values: frozenset[bytes] = frozenset()

    def is_single_value(self, path: Path, depth: int | None) -> bool:
        """Returns whether any node at this place is one value."""
        if depth is not None and self.json_depth is not None and depth >= self.json_depth:
            return True
        return bool(self.single_values) and self.codec.key(path) in self.single_values

    def is_folder(self, path: Path, node: Node, depth: int | None) -> bool:
        """Returns whether the node's entries get keys of their own."""
        is_numbered_list = node.kind is LIST and self.codec.lists != "json"
        if not (node.kind is MAP or is_numbered_list) or self.is_single_value(path, depth):
            return False
        if self.codec.exact:
            # Everything must come back, even without metadata. But an empty folder has no keys, and
            # those of {"0": a, "1": b} would be taken for a list.
            is_like_list = node.kind is MAP and self.codec.is_numbered(node.value)
            return bool(node.value) and not (is_like_list and depth is not None)
        # A folder exists only through its keys, so an empty one vanishes. That suits an empty
        # document or numbered list, but not `resources: {}`.
        return bool(node.value) or node.is_document or is_numbered_list or depth is None

    def entries(
        self, path: Path, node: Node, depth: int | None = None
    ) -> Iterator[tuple[Path, Node]]:
        """Yields the entries of a map, or the items of a numbered list, with their paths."""
        if node.kind is LIST:
            yield from zip(self.codec.items(path, len(node.value)), node.value, strict=True)
            return
        child_path, is_top = self.codec.child, not path.parts
        for text, child in node.value.items():
            # A file's name may be any bytes. The encoder is faster without arguments.
            name = text.encode() if text.isascii() else text.encode("utf-8", "surrogateescape")
            own = child_path(path, name, child.has_typed_name)
            if is_top and self.is_folder(own, child, depth_below(depth, child)):
                own = child_path(path, name, child.has_typed_name, is_folder=True)
            yield own, child

    def walk(
        self, path: Path, node: Node, allowance: Allowance, depth: int | None = None
    ) -> Iterator[tuple[Path, Node, bool, int | None]]:
        """Yields each node below a folder, with its path, whether it is a folder, and its depth.

        A folder comes before its entries. Errors: FormatError.
        """
        depth = 0 if node.is_document else depth
        # Recursive generators would pass each node through all the folders above it.
        open_folders = [(self._charged_entries(path, node, depth, allowance), depth)]
        while open_folders:
            entries, depth = open_folders[-1]
            scalar_depth = None if depth is None else depth + 1
            for own, child in entries:
                if type(child.value) is str:
                    yield own, child, False, scalar_depth
                    continue
                own_depth = depth_below(depth, child)
                is_folder = self.is_folder(own, child, own_depth)
                yield own, child, is_folder, own_depth
                if is_folder:
                    if len(open_folders) > _FOLDERS_DEEP_MAX:
                        raise FormatError(1, tree.TOO_DEEP)
                    inner = self._charged_entries(own, child, own_depth, allowance)
                    open_folders.append((inner, own_depth))
                    break
                if self.empty_map and child.kind is MAP:
                    allowance.charge(len(self.empty_map), child.line)
            else:
                open_folders.pop()

    def _charged_entries(
        self, path: Path, node: Node, depth: int | None, allowance: Allowance
    ) -> Iterator[tuple[Path, Node]]:
        """Each key below a folder repeats the folder's name."""
        folder_bytes = sum(map(len, path.parts)) + len(path.parts)
        allowance.charge(folder_bytes * len(node.value), node.line)
        return self.entries(path, node, depth)

    def encode(self, path: Path, node: Node, depth: int | None) -> tuple[bytes, bytes, bytes]:
        """Returns the key, the value and the metadata of a node that is no folder.

        Errors: UnfitNode.
        """
        codec = self.codec
        try:
            if codec.exact:
                encoded = codec.encode(path, *_exact_value(node))
            elif path.roles == key_types.NAME and not path.parts[0]:
                raise UnfitNode(node, "the key is empty")
            elif node.kind is STRING:
                encoded = codec.encode(path, key_types.TEXT, node.value.encode())
            elif node.kind is tree.UNTYPED:
                encoded = codec.encode(path, key_types.GUESS, node.value.encode())
            elif type(node.value) is str and (node.value.isdigit() or not _is_json_float(node)):
                encoded = codec.encode(path, key_types.UNQUOTED, node.value.encode())
            else:
                encoded = codec.encode(path, *self._other_value(path, node, depth))
        except UnicodeEncodeError:
            raise UnfitNode(node, tree.INVALID_ESCAPE) from None
        except RecursionError:
            raise UnfitNode(node, tree.TOO_DEEP) from None
        if len(encoded[2]) > METADATA_BYTES_MAX:
            raise UnfitNode(node, _TOO_MUCH_METADATA)
        return encoded

    def _other_value(self, path: Path, node: Node, depth: int | None) -> _Value:
        kind = node.kind
        if kind is tree.NUMBER:
            return key_types.JSON, node.value.encode(), ()
        if kind is tree.BINARY:
            return key_types.BINARY, node.value, ()
        if kind is MAP and self.empty_map is not None and not self.is_single_value(path, depth):
            return key_types.GUESS, self.empty_map.encode(), ()
        return _as_json(node)


def depth_below(depth: int | None, child: Node) -> int | None:
    """Returns the depth of a node whose parent has `depth`."""
    if child.is_document:
        return 0
    return None if depth is None else depth + 1


def _is_json_float(node: Node) -> bool:
    """As JSON, 1e3 is a number for every reader, also for YAML 1.1."""
    return node.kind is tree.NUMBER and has_exponent(node.value) and is_json(node.value.encode())


def _exact_value(node: Node) -> _Value:
    """Errors: UnfitNode."""
    if lossy := _find_lossy(node):
        raise UnfitNode(lossy, _LOSES_TYPE)
    return _as_json(node)


def _as_json(node: Node) -> _Value:
    return key_types.JSON, tree.as_json(node), runs_of(_are_unquoted(node))


def _are_unquoted(node: Node) -> Iterator[bool]:
    """Yields a flag for each part of a node's JSON that the RUNS of key_types count."""
    if node.kind is MAP:
        for name, child in node.value.items():
            if kind_of(name) is not STRING:
                yield child.has_typed_name
            yield from _are_unquoted(child)
    elif node.kind is LIST:
        for child in node.value:
            yield from _are_unquoted(child)
    elif node.kind in (tree.NUMBER, tree.EXPONENT):
        if has_exponent(node.value):
            yield node.kind is tree.EXPONENT
    elif node.kind in _STRINGS_IN_JSON and kind_of(node.value) is not STRING:
        yield node.kind not in tree.TEXTS


def _find_lossy(node: Node) -> Node | None:
    """Returns a node that JSON can hold only as a string, although it is none."""
    if node.kind is tree.AMBIGUOUS or node.kind is tree.BINARY:
        return node
    return next(filter(None, map(_find_lossy, tree.children(node))), None)
