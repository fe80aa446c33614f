"""The commands of the configuration pipeline, such as `import`, `diff` and `history`.

The commands are in publish, undo, history, export and disk_usage; read `publish` first. They share
the other modules. They import `kvnode.pipeline` only when they run, because it needs the `import`
extra.
"""
