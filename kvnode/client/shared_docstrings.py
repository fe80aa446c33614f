"""The parts of `help()` that many public functions share.

A docstring explains a parameter in a line that starts with "NAME:", and its errors in a paragraph
that starts with "Errors:". Whatever it leaves out is taken from here.
"""

from collections.abc import Callable, Collection
from inspect import cleandoc

PARAMETERS = {
    "key": "the key, as bytes or str. A str is sent as UTF-8.",
    "value": "the value, as bytes or str. A str is sent as UTF-8.",
    "range_end": 'selects the keys in [key, range_end). b"\\0" selects all keys from `key` on.',
    "prefix": 'True selects all keys that start with `key`. With the key "", that is every key.',
    "limit": "the maximum number of keys to return. 0 means no limit.",
    "revision": "read the store as it was at this revision or time (`revision_at`). 0 means now.",
    "stamps": "True adds the time, author and message of each change, as `KeyValue.stamp`.",
    "metadata": "True adds the metadata that `publish` has set, as `KeyValue.metadata`.",
    "serializable": "True reads the member's local state, which may be stale but needs no leader.",
    "keys_only": "True leaves out the values.",
    "prev_kv": "True also returns each changed key as it was before.",
    "lease": "a lease or its ID. A key that is written with a lease is deleted when it ends.",
    "ignore_value": "True keeps the key's current value.",
    "ignore_lease": "True keeps the key's current lease.",
    "conditions": 'comparisons, such as `kvnode.version("a") == 0`.',
    "then": 'the operations to execute if all conditions hold, such as `[kvnode.put("a", "1")]`.',
    "otherwise": "the operations to execute if a condition does not hold.",
    "guard": "a lock or a leadership. If it is lost, LockLostError is raised and nothing changes.",
    "kind": "the kind of request, a `kvnode.base.codes.Kind`.",
    "body": "the request, encoded as a protobuf message.",
    "peer_urls": "a list of the URLs at which other members reach this one.",
    "password": "the user's password, in plain text.",
    "role": "the role's name.",
    "timeout": "how many seconds the call may take, with retries. None uses the client's timeout.",
}
REQUEST_ERRORS = """\
Errors: RequestError if the server refuses; its `code` says why. UnavailableError if no member
responds in time. After both, nothing was changed. UncertainError if a write may have been executed.
AppliedError if it was, but its response is lost."""
ARGUMENT_ERRORS = "A bad argument raises TypeError or ValueError."


def complete_help(docstring: str, annotations: Collection[str]) -> str:
    """Adds the shared texts for the parameters and errors that a docstring does not explain."""
    text, heading, errors = cleandoc(docstring).partition("Errors:")
    names = [name for name in annotations if name != "return"]
    missing = [name for name in names if f"\n{name}:" not in text]
    lines = "".join(f"\n{name}: {PARAMETERS[name]}" for name in missing if name in PARAMETERS)
    gap = "\n" if lines and missing == names else ""
    errors = heading + errors if heading else REQUEST_ERRORS
    if names and "TypeError" not in errors:
        errors += f"\n{ARGUMENT_ERRORS}"
    return f"{text.rstrip()}{gap}{lines}\n\n{errors}"


def same_help[T](model: object) -> Callable[[T], T]:
    """Gives a blocking class or method the docstring of its asynchronous counterpart."""

    def copy(target: T) -> T:
        target.__doc__ = model.__doc__
        return target

    return copy
