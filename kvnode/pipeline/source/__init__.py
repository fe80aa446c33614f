"""Reads what is to be published, and turns it into checked and sorted records.

`kinds` takes any source. `environments` has those that .kvnode.yml names, and `options_file` reads
that file.

Files then pass these stages, which `stages` connects. Each is a function
that returns a value, and its problems are a part of that value.

    finding/     paths and options -> the files to read
    decoding/    a file's bytes -> text
    parsing/     text -> documents of settings, or a stream of rows, by a reader in ../formats
    layers/      with --override: documents -> paths -> one merged tree
    records/     trees and rows -> sorted keys and values, and the `outline` of the settings
    schema       checks the trees and the rows, once it is known which rows remain

An import stores a source as its author meant it, or nothing. So no stage has warnings.
docs/reference/import.md has the rules.
"""
