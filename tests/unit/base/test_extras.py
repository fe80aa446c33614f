"""The advice for a missing extra works in any directory, however kvnode was installed."""

import shlex
import sys
import tomllib

import pytest
from packaging.requirements import Requirement

from kvnode.base import extras
from kvnode.base.extras import MissingExtraError, explain_import_error, need
from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]


@pytest.mark.parametrize("extra", EXTRAS)
def test_the_advice_installs_the_packages_of_the_extra_but_not_kvnode(extra):
    with pytest.raises(MissingExtraError, match=f"a tool needs .* `{extra}`") as caught:
        need(extra, "no_such_package", "a tool")
    words = shlex.split(str(caught.value).partition(": ")[2])
    assert words[:4] == [sys.executable, "-m", "pip", "install"]
    included = [extra, *{"backup": ["import", "server"], "arrow": ["import"]}.get(extra, [])]
    wanted = {line for name in included for line in EXTRAS[name] if not line.startswith("kvnode")}
    assert sorted(map(Requirement, words[4:]), key=str) == sorted(map(Requirement, wanted), key=str)


def test_an_installed_package_needs_no_advice():
    need("server", "json", "a tool")


@pytest.mark.parametrize("module", ["etcd_snapshot.bolt_reader", "_core.storage.lmdb_store"])
def test_only_a_build_for_clients_explains_a_missing_extension(module, monkeypatch):
    error = ModuleNotFoundError(name=f"kvnode.{module}")
    explain_import_error(error)
    monkeypatch.setattr(extras, "find_spec", lambda name: None)
    with pytest.raises(MissingExtraError, match="only on Linux"):
        explain_import_error(error)
