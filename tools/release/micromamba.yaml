# Some builds of SQLite need ICU, which is larger than Python. This pin rules them out.
pinned_packages: [icu<1]
