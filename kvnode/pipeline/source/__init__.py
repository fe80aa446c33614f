"""Reads what is to be published, and turns it into checked and sorted records.

`kinds` takes any source. Files then pass these stages, which `stages` connects:

    finding/     paths and options -> the files to read
    decoding/    a file's bytes -> text
    parsing/     text -> trees of settings, or a stream of rows, by a reader in ../formats
    merging      the trees of all layers -> one tree
    records/     trees and rows -> sorted keys and values
    schema       checks the trees and the rows, once it is known which rows remain

An import stores a source as its author meant it, or nothing. So a warning is only for something
that can't change what is stored. Anything else is a problem, which `problems` lists with its place.
"""
