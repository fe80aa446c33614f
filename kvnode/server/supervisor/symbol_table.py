"""Finds the function at an address of a binary."""

import re
import struct
from contextlib import suppress

UNKNOWN = "?"

# The offset of the name, the address and the size in an Elf64_Sym. pyelftools would take a second
# to decode the symbols of libpython, and the restart of a crashed process waits for that.
_SYMBOL = struct.Struct("=I4xQQ")
_CPP_FUNCTION = re.compile(r"_ZL?(?P<length>\d+)(?P<name_and_types>.+)")


class SymbolTable:
    """The symbols of one binary. It is empty if the binary can't be read."""

    def __init__(self, path: str) -> None:
        self._symbols = b""
        self._names = b""
        # No corrupt file or failed import may stop the supervisor. The address is still logged.
        with suppress(Exception), open(path, "rb") as file:
            from elftools.elf.elffile import ELFFile  # Most nodes never need it.

            binary = ELFFile(file)
            # A stripped binary has only the second table, which lacks the static functions.
            table = binary.get_section_by_name(".symtab") or binary.get_section_by_name(".dynsym")
            if table is not None and table["sh_size"] % _SYMBOL.size == 0:
                self._names = binary.get_section(table["sh_link"]).data()
                self._symbols = table.data()

    def function_at(self, address: int) -> str:
        """Returns the name of the function that contains `address`, or UNKNOWN."""
        for name_start, start, size in _SYMBOL.iter_unpack(self._symbols):
            if start <= address < start + size:
                name = self._names[name_start : self._names.find(b"\0", name_start)]
                return _without_types(name.decode(errors="replace"))
        return UNKNOWN


def _without_types(symbol: str) -> str:
    """Removes what C++ adds to the name of a plain function: `_ZL4pumpPv` becomes `pump`."""
    match = _CPP_FUNCTION.fullmatch(symbol)
    return match["name_and_types"][: int(match["length"])] if match else symbol
