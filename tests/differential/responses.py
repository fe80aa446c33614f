"""Prepares responses for a comparison between two servers."""

from typing import Any

from google.protobuf.message import Message

OWN_FIELDS = {"cluster_id", "member_id", "raft_term", "ID", "peerURLs", "clientURLs", "name",
              "dbSize", "dbSizeInUse", "leader", "raftIndex", "raftTerm", "raftAppliedIndex",
              "dbSizeQuota"}  # fmt: skip


def blank(message: Any) -> Any:
    """Replaces the server-specific fields that are set with placeholders."""
    if not isinstance(message, Message):
        return message
    for field, value in message.ListFields():
        if field.name in OWN_FIELDS and not isinstance(value, (bytes, Message)):
            message.ClearField(field.name)
            if field.is_repeated:
                getattr(message, field.name).append("set")
            else:
                setattr(message, field.name, "set" if isinstance(value, str) else 1)
        elif field.name == "errors":
            # Go's text format uses one or two spaces, depending on the build.
            message.errors[:] = [" ".join(text.split()) for text in value]
        elif field.type == field.TYPE_MESSAGE and not field.message_type.GetOptions().map_entry:
            for item in value if field.is_repeated else [value]:
                blank(item)
    return message
