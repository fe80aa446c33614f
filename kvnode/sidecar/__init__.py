"""Configuration for programs that know nothing of kvnode. See docs/reference/sidecars.md.

For `kvnode render`, read `rendered_files` first. For `kvnode exec`, read `variables`.

key_feed         a mirror that gives whole revisions
typed_json       turns a revision into a JSON document
template         turns a revision into the text of a file
template_files   holds the files of a template, so that an edit has no effect until SIGHUP
conversions      the filters `bool`, `int` and others, which refuse bad input
type_checks      refuses a template's use of text as a boolean, a number or a list
rendered_files   checks and replaces such files, and reloads their program
prefixes         reads several prefixes at one revision
variables        turns a revision into environment variables
"""
