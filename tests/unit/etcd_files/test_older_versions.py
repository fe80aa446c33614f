"""Which sources of a migration get the warning about logins."""

import pytest

from kvnode.etcd_files.older_versions import login_warning

OLDER = ["3.5.0", "3.5.27", "3.6.0-rc.1", "3.6.8"]


@pytest.mark.parametrize("version", [*OLDER, "3.5.28", "3.6.9", "3.6.10", "3.7.0", "3"])
def test_only_an_older_etcd_with_authentication_gets_it(version: str) -> None:
    assert bool(login_warning(version, auth_enabled=True)) == (version in OLDER)
    assert not login_warning(version, auth_enabled=False)
