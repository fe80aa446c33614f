"""Warns of settings that another tool was meant to finish: templates and encrypted values.

kvnode stores a value as it is written. If Helm was meant to fill in `host: "{{ .Values.db }}"`, the
program would get the braces instead of a host. This is only a warning, because some programs do
expect a template, or decrypt their own values.

It looks at the records, so comments, unchosen documents and overridden values don't count.
"""

from __future__ import annotations

import re

from kvnode.pipeline.errors import place
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.warning_lines import WarningLines

KEEP_TEMPLATES = "kvnode: keep templates"
_TEMPLATE = re.compile(rb"\{\{[^{}]++\}\}|\{%[^{}%]++%\}")
"""An action of a Go template, as Traefik and Helm run them, or of Jinja."""
_ENCRYPTED = re.compile(rb"""(?:\A|["'])(?:\{cipher\}|ENC\[\w+,|ENC\(|\$ANSIBLE_VAULT;)""")
"""A value or a list's item from Spring Cloud Config, hiera-eyaml, Jasypt or Ansible Vault."""
_COMMENT = re.compile(rb"(?<!\S)(?:#|//).*")
_TEMPLATE_TEXT = (
    "looks like a Go or Jinja template, which kvnode does not run; import the rendered file"
)


def unfinished_value_warnings(out: Collector, allow_encrypted: bool) -> list[str]:
    """Returns the warnings for what a collector has finished."""
    warnings = WarningLines()
    for record in out.contents.settings():
        is_template = _TEMPLATE.search(record.key) or _TEMPLATE.search(record.value)
        if is_template and record.file not in out.contents.template_files:
            warnings.add(
                place(out.file_names[record.file], record.line),
                f"this {_TEMPLATE_TEXT}, or confirm with the comment `# {KEEP_TEMPLATES}`",
            )
        if not allow_encrypted and _ENCRYPTED.search(record.value):
            warnings.add(
                place(out.file_names[record.file], record.line),
                "this value is encrypted, as with Spring's {cipher}, and kvnode does not decrypt "
                "it; if your program does, add --allow-encrypted",
            )
    return warnings.lines()


def template_hint(data: bytes) -> str:
    """Returns advice if a file that is not valid seems to be a template, or ""."""
    data = _COMMENT.sub(b"", data)
    action = _TEMPLATE.search(data)
    if not action:
        return ""
    line = data.count(b"\n", 0, action.start()) + 1
    return f"line {line} {_TEMPLATE_TEXT}"
