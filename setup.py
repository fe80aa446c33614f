"""Builds kvnode's Cython extensions.

KVNODE_EXT=crc32c,log_records   builds only these modules (named without their package)
KVNODE_CLIENT_ONLY=1       builds only what clients need, as on every system but Linux
KVNODE_SANITIZE=1          AddressSanitizer and UndefinedBehaviorSanitizer
KVNODE_SANITIZE=thread     ThreadSanitizer
KVNODE_COVERAGE=1          line tracing
"""

import glob
import os
import runpy
import sys

from Cython.Build import cythonize
from setuptools import Extension, setup

SANITIZE = {"1": "address,undefined", "thread": "thread"}.get(os.environ.get("KVNODE_SANITIZE", ""))
COVERAGE = os.environ.get("KVNODE_COVERAGE") == "1"
ONLY = set(filter(None, os.environ.get("KVNODE_EXT", "").split(",")))
CLIENT_ONLY = sys.platform != "linux" or os.environ.get("KVNODE_CLIENT_ONLY") == "1"

CLIENT_SOURCES = [
    "kvnode/_core/client/forks.pyx",
    "kvnode/_core/client/grpc_calls.pyx",
    "kvnode/_core/codec/messages.pyx",
    "kvnode/_core/codec/results.pyx",
    *glob.glob("kvnode/_core/loadgen/*.pyx"),
]
LIBRARIES = {
    "grpc_calls": ["nghttp2"],
    "connection": ["nghttp2"],
    "lmdb_store": ["lmdb"],
    "log_writer": ["pthread"],
}

flags = ["-O2", "-g1", "-fno-plt", "-fno-strict-aliasing", "-Wno-unused-function"]
links: list[str] = []
# Since GCC 11, C++ containers call __throw_bad_array_new_length, which older versions of libstdc++
# lack. Our callers treat bad_alloc the same way, so substitute it to keep the wheel portable.
macros: list[tuple[str, str | None]] = [("__throw_bad_array_new_length", "__throw_bad_alloc")]
if SANITIZE:
    links = [f"-fsanitize={SANITIZE}"]
    flags = ["-O1", "-g", "-fno-omit-frame-pointer", *links]

sources = glob.glob("kvnode/**/*.pyx", recursive=True)
if CLIENT_ONLY:
    sources = CLIENT_SOURCES
elif "--inplace" in sys.argv:
    sources += glob.glob("tests/ext/*.pyx")    # test extensions are never installed

extensions = []
for path in sorted(sources):
    name = os.path.splitext(os.path.basename(path))[0]
    if ONLY and name not in ONLY:
        continue
    extensions.append(
        Extension(
            path[:-4].replace("/", "."),
            [path],
            include_dirs=["kvnode/_core/bytes"],
            libraries=LIBRARIES.get(name, []),
            define_macros=macros,
            extra_compile_args=flags,
            extra_link_args=links,
            # Cython tracks dependencies on .pxd files itself.
            depends=glob.glob("kvnode/_core/**/*.h", recursive=True),
        )
    )

# Generating metadata or an sdist does not need the C sources.
if not {"dist_info", "egg_info", "sdist"}.intersection(sys.argv):
    runpy.run_path("tools/gen_proto.py")["main"]()
    extensions = cythonize(
        extensions,
        build_dir="build/cython",
        nthreads=os.cpu_count() or 1,
        compiler_directives={
            "language_level": 3,
            "boundscheck": False,
            "wraparound": False,
            "cdivision": True,
            "initializedcheck": False,
            "embedsignature": True,
            "binding": False,
            "linetrace": COVERAGE,
        },
    )
setup(ext_modules=extensions)
