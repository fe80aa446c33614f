"""An unquoted setting loses the spaces and invisible marks at its ends, in every format."""

from pathlib import Path

import pytest

from kvnode.pipeline import Files
from tests.support.files.pipeline_sources import pairs, read

SHEET = {"key_template": "{name}", "value_field": "value"}


def value_in(folder: Path, name: str, written: str) -> str:
    path, is_sheet = folder / name, name.endswith(".csv")
    path.write_text(f"name,value\nb,1\na,{written}\n" if is_sheet else f"b=1\na={written}\n")
    return pairs(read(Files(path, **(SHEET if is_sheet else {}))))[b"a"].decode()


@pytest.mark.parametrize("name", ["a.ini", "a.env", "a.properties", "a.csv"])
@pytest.mark.parametrize("padding", [" ", "\t", "\xa0", "\u200b", "\u3000 \ufeff"])
def test_padding_is_stripped(tmp_path: Path, name: str, padding: str) -> None:
    assert value_in(tmp_path, name, f"{padding}x{padding}y{padding}") == f"x{padding}y"


@pytest.mark.parametrize(
    ("name", "written"),
    [
        *((name, '"\xa0x "') for name in ("a.ini", "a.env", "a.csv")),
        ("a.env", "'\xa0x '"),
        ("a.properties", "\\u00a0x\\  "),
        ("a.properties", "\\\xa0x\\u0020"),
    ],
)
def test_quotes_and_escapes_keep_it(tmp_path: Path, name: str, written: str) -> None:
    assert value_in(tmp_path, name, written) == "\xa0x "


def test_only_the_quotes_in_a_cells_own_row_count(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text('name,value\na,"x "\nb,x \nc,"""y""\n"\n')
    assert pairs(read(Files(path, **SHEET))) == {b"a": b"x ", b"b": b"x", b"c": b'"y"\n'}
