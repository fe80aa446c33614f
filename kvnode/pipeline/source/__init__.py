"""Reads what is to be published, and turns it into checked and sorted records.

A record here is a key with its value, and the place in the source that gave it. Read `kinds` first,
which takes any source. `environments` defines the named sources of .kvnode.yml, and `options_file`
reads that file.

Files pass the following stages, which `stages` connects. Each stage is a function, and returns the
problems that it has found together with its result.

    finding/     paths and options -> the files to read
    decoding/    a file's bytes -> text
    parsing/     text -> documents of settings, or a stream of rows, by a reader in ../formats
    layers/      with --override: documents -> paths -> one merged tree
    records/     trees and rows -> sorted keys and values, and the `outline` of the settings
    schema       checks the trees and the rows, once it is known which rows remain

An import stores a source as its author meant it, or nothing. So no stage has warnings.
docs/reference/import.md has the rules.
"""
