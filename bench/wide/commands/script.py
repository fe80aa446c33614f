"""The peer of the commands that etcdctl lacks: the shortest script, which checks nothing.

    script.py URL json|yaml|env PREFIX       prints the keys
    script.py URL render PREFIX TEMPLATE     prints a template, which can call `keys` and `folders`

Each branch imports only its own library, because the start of Python counts too.
"""

import sys
from typing import Any

from kvnode import Client


def main(endpoint: str, job: str, prefix: str, template: str = "") -> str:
    with Client(endpoint, timeout=60) as client:
        kvs = client.range(prefix, prefix=True).kvs
    pairs = ((kv.key.decode().removeprefix(prefix), kv.value.decode()) for kv in kvs)
    if job == "env":
        return "\n".join(f"{name.replace('/', '_').upper()}={value}" for name, value in pairs)
    tree: dict[str, Any] = {}
    for name, value in pairs:
        *folders, leaf = name.split("/")
        node = tree
        for folder in folders:
            node = node.setdefault(folder, {})
        node[leaf] = value
    if job == "json":
        import json

        return json.dumps(tree, indent=2)
    if job == "yaml":
        import yaml

        return yaml.dump(tree, Dumper=yaml.CSafeDumper)
    import jinja2

    with open(template) as file:
        compiled: jinja2.Template = jinja2.Template(file.read())
    return compiled.render(keys=tree.get, folders=lambda _: tree)


if __name__ == "__main__":
    print(main(*sys.argv[1:]))
