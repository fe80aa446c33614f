"""The Cython extensions of kvnode and how they are built.

KVNODE_EXT=crc32c,logrec   builds only these (by last name)
KVNODE_SANITIZE=1          AddressSanitizer and UndefinedBehaviorSanitizer
KVNODE_COVERAGE=1          line tracing
"""

import glob
import os
import runpy
import sys

from Cython.Build import cythonize
from setuptools import Extension, setup

SANITIZE = os.environ.get("KVNODE_SANITIZE") == "1"
COVERAGE = os.environ.get("KVNODE_COVERAGE") == "1"
ONLY = set(filter(None, os.environ.get("KVNODE_EXT", "").split(",")))

LIBRARIES = {
    "grpccalls": ["nghttp2"],
    "h2": ["nghttp2"],
    "lmdbstore": ["lmdb"],
    "logwriter": ["pthread"],
    "tlsrelay": ["pthread"],
    "mapcopy": ["lmdb", "pthread"],
}

flags = ["-O2", "-g1", "-fno-plt", "-fno-strict-aliasing", "-Wno-unused-function"]
links: list[str] = []
# C++ containers call the first since GCC 11. With the second, which does the same for a caller that
# doesn't tell them apart, a wheel runs beside older C++ libraries, too.
macros: list[tuple[str, str | None]] = [("__throw_bad_array_new_length", "__throw_bad_alloc")]
if SANITIZE:
    flags = ["-O1", "-g", "-fno-omit-frame-pointer", "-fsanitize=address,undefined"]
    links = ["-fsanitize=address,undefined"]

sources = glob.glob("kvnode/**/*.pyx", recursive=True)
if "--inplace" in sys.argv:
    sources += glob.glob("tests/ext/*.pyx")    # not in what is installed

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
            # Of .pxd files Cython itself knows which ones a module uses.
            depends=glob.glob("kvnode/_core/**/*.h", recursive=True),
        )
    )

# pip asks for the package's metadata first, and packing the sources needs no C either.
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
