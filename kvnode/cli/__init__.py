"""The `kvnode` program. `main` finds a command in `catalog`, and imports only its module.

Read `main` and `flags` first, and then a small command, such as etcdctl/alarm.py.

    etcdctl/     the commands that etcdctl has too
    pipeline/    `import`, `diff`, `history` and their relatives
    commands/    kvnode's other commands
    output/      what they use to print

The modules beside these folders are what the commands share: flags, help, errors and hints.
"""
