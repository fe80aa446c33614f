"""Finds the certificate authorities that the operating system trusts.

OpenSSL looks only in the paths that were compiled into it. The release tarball's OpenSSL runs on
any distribution, so those paths don't exist, and it would trust nobody. This module tries the paths
of the common distributions instead.
"""

import os
import ssl
from contextlib import suppress

FILES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Red Hat, Fedora, Amazon
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
FOLDER = "/etc/ssl/certs"


def add_system_cas(context: ssl.SSLContext) -> None:
    """Completes `set_default_verify_paths`, if OpenSSL's own file and folder don't exist.

    As in OpenSSL, SSL_CERT_FILE replaces the file, and SSL_CERT_DIR the folder.
    """
    built_in = ssl.get_default_verify_paths()
    if os.path.exists(built_in.openssl_cafile) or os.path.exists(built_in.openssl_capath):
        return
    if "SSL_CERT_DIR" not in os.environ:
        context.load_verify_locations(capath=FOLDER)
    if "SSL_CERT_FILE" not in os.environ:
        for file in FILES:
            with suppress(OSError):
                context.load_verify_locations(file)
                return
