"""Prints the libraries that are built into other packages, as JSON. The tarball's Python runs it.

These packages declare them nowhere, so the libraries themselves are asked for their versions.
"""

import ctypes
import json
from pathlib import Path

import lmdb
import numpy
import plotly.offline
import uvloop.loop
import yaml._yaml
import zmq


def sodium_version() -> str:
    [library] = Path(zmq.__file__).parents[1].glob("pyzmq.libs/libsodium*")
    version = ctypes.CDLL(str(library)).sodium_version_string
    version.restype = ctypes.c_char_p
    return version().decode()


blas_version = numpy.show_config("dicts")["Build Dependencies"]["blas"]["version"]
uv_version = ".".join(map(str, uvloop.loop.libuv_get_version().to_bytes(3)))

# The package, the library, its version if it tells one, and its licence.
EMBEDDED = [
    ("cffi", "libffi", "", "MIT"),
    ("lmdb", "lmdb", ".".join(map(str, lmdb.version())), "OLDAP-2.8"),
    ("numpy", "libgfortran", "", "GPL-3.0-or-later WITH GCC-exception-3.1"),
    ("numpy", "libquadmath", "", "LGPL-2.1-or-later"),
    ("numpy", "openblas", blas_version, "BSD-3-Clause"),
    ("plotly", "plotly.js", plotly.offline.get_plotlyjs_version(), "MIT"),
    ("pyyaml", "libyaml", yaml._yaml.get_version_string(), "MIT"),
    ("pyzmq", "libsodium", sodium_version(), "ISC"),
    ("pyzmq", "libzmq", zmq.zmq_version(), "MPL-2.0"),
    ("uvloop", "libuv", uv_version, "MIT"),
]
print(json.dumps(EMBEDDED))
