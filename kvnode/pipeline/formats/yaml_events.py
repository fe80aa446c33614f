"""Starts libyaml's parser. Callers: detection, documents and go_yaml."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import yaml

_TAG_DIRECTIVE = re.compile(rb"%TAG[ \t]+![\w!-]*[ \t]+[!-~]*")
_DIRECTIVES_MAX, _DIRECTIVE_BYTES_MAX = 100, 200


def event_reader(data: bytes) -> Callable[[], Any]:
    """Returns a function that returns the next event, and None after the last. Errors: YAMLError.

    libyaml compares each %TAG with all others, and copies its prefix for each use.
    """
    found = _TAG_DIRECTIVE.findall(data.replace(b"\0", b""))     # it also reads UTF-16
    if len(set(found)) > _DIRECTIVES_MAX or any(len(one) > _DIRECTIVE_BYTES_MAX for one in found):
        raise yaml.MarkedYAMLError(problem="the %TAG directives are too many or too long")
    return yaml.CSafeLoader(data).get_event
