"""The *auth epoch*: one number that grows with each change of users, roles or authentication.

The auth revision alone is not enough, because turning authentication on does not raise it. So the
epoch is the auth revision << 1 | whether authentication is on. Revision 3 with authentication is
epoch 7. The database and the backups store it. `grants_on` in _core/auth is `is_enabled_in` for C.
"""


def epoch_of(revision: int, enabled: bool) -> int:
    return revision << 1 | enabled


def auth_revision_of(epoch: int) -> int:
    return epoch >> 1


def is_enabled_in(epoch: int) -> bool:
    return bool(epoch & 1)
