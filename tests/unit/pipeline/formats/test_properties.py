"""Properties are read as Java reads them, and split into documents as Spring Boot does."""

from pathlib import Path

import javaproperties
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.client.recipes.key_codec import Codec
from kvnode.pipeline import Files, SourceError, validate
from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.properties_files import encode_properties
from kvnode.pipeline.source.parsing.settings import parse_alone
from tests.support.files.pipeline_sources import entries, pairs, read

ON_PROFILE = "spring.config.activate.on-profile"


def documents(text: str) -> list[dict]:
    parsed = parse_alone(text.encode(), "properties", "a.properties", syntax_only=True)
    return [tree.plain(root, str) for root in parsed.roots]


@pytest.mark.parametrize(
    ("between", "is_separator"),
    [
        ("#---", True),
        ("!--- ", True),
        ("# above\n\n#---", True),
        ("! above\n#---", True),
        ("#---\n# Database\n#---", False),
        ("!---\n! Database\n!---", False),
        ("# above\n#---", False),
        ("#---\n# below", False),
        ("#---\n\n! below", False),
        (" #---", False),
        ("#----", False),
        ("c=\\\n#---", False),
    ],
)
def test_what_separates_documents(between: str, is_separator: bool) -> None:
    assert len(documents(f"{ON_PROFILE}=prod\n{between}\nb=2")) == 1 + is_separator


def test_a_banner_keeps_production_in_its_document(tmp_path: Path) -> None:
    path = tmp_path / "application.properties"
    path.write_text(
        f"url=default\n#---\n{ON_PROFILE}=dev\nurl=dev\n"
        f"#---\n{ON_PROFILE}=prod\n#---\n# Database\n#---\nurl=prod\npassword=secret\n"
    )
    dev, prod = (
        pairs(read(Files(path, documents=name), override=True)) for name in ("dev", "prod")
    )
    assert dev[b"url"] == b"dev" and b"password" not in dev
    assert prod[b"url"] == b"prod" and prod[b"password"] == b"secret"


@pytest.mark.parametrize(
    ("name", "profile"),
    [
        *(("a.properties", text) for text in ("", "${ENV}", "@env@", "{{ env }}", "dev,", "!")),
        *(("a.properties", text) for text in ("dev | ${ENV:prod}", "__ENV__", "dev prod")),
        *(("a.yml", text) for text in ("", "~", "null", "''", "[]", "{}", "[dev, '']", "$ENV")),
    ],
)
def test_a_profile_that_is_empty_or_a_placeholder(tmp_path: Path, name: str, profile: str) -> None:
    def write(profile: str) -> None:
        lines = "a: 1", "---", f"{ON_PROFILE}: dev", "---", f"{ON_PROFILE}: {profile}", "a: 2"
        path.write_text("\n".join(lines).replace("---", "---" if "yml" in name else "#---"))

    path = tmp_path / name
    write(profile)
    with pytest.raises(SourceError, match=r":5: .* the profile's name, or give .* only numbers"):
        validate(Files(path, documents="dev"), override=True)
    assert pairs(read(Files(path, documents=[3])))[b"a"] == b"2"
    write("eu-1.prod | dev & ! test")
    assert pairs(read(Files(path, documents="dev"), override=True))[b"a"] == b"2"


@given(st.lists(st.text("ab=: \t\\#!nt", max_size=8), max_size=4))
def test_lines_are_read_as_by_the_library(lines: list[str]) -> None:
    text = "".join(f"{line}.\n" if not line.endswith("\\") else f"{line}\n" for line in lines) + "."
    assert documents(text) == [javaproperties.loads(text)]


@given(st.text("a \\\t\xa0\u200b=", max_size=6))
def test_an_export_keeps_the_ends_of_a_value(value: str) -> None:
    exported = encode_properties(entries([(b"a", value.encode())]), Codec(b"")).decode()
    assert documents(exported) == [{"a": value}] == [javaproperties.loads(exported)]
