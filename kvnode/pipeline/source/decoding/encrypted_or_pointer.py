"""Recognizes encrypted files, and pointers such as those of Git LFS.

Many of them are valid in some format. Any text is a valid .properties file, for example.
"""

import re

_BY_START = [
    (re.compile(start), reason)
    for start, reason in [
        (
            rb"version https?://(git-lfs\.github\.com|hawser\.github\.com|git-media\.io)/",
            "a Git LFS pointer; run `git lfs install --local && git lfs pull`",
        ),
        (rb"/annex/objects/\S+--", "a git-annex pointer; run `git annex get`"),
        (rb"\0GITCRYPT\0", "locked by git-crypt; run `git-crypt unlock`"),
        (rb"\$ANSIBLE_VAULT;", "encrypted by Ansible Vault; decrypt it first"),
        (
            rb"age-encryption\.org/v1\n|-----BEGIN AGE ENCRYPTED",
            "encrypted by age; decrypt it first",
        ),
        (rb"-----BEGIN PGP MESSAGE", "encrypted by PGP; decrypt it first"),
        (rb"U2FsdGVkX1|Salted__", "encrypted by OpenSSL or transcrypt; decrypt it first"),
    ]
]
_SOPS_MAC = re.compile(rb"""mac["']?[ \t]*[:=][ \t]*["']?ENC\[AES256_GCM,data:""")


def is_readable(data: bytes) -> bool:
    """Returns whether an encrypted file still has its format. SOPS encrypts only the values."""
    return bool(_SOPS_MAC.search(data))


def explain(data: bytes) -> str:
    """Returns what a file is and how to get its contents, or "" for an ordinary file."""
    if _SOPS_MAC.search(data):
        return "encrypted by SOPS; run `sops decrypt FILE > OUTPUT` first"
    return next((reason for start, reason in _BY_START if start.match(data)), "")
