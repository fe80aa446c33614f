"""gRPC server reflection, which lets tools such as grpcurl fetch the schema.

Versions v1 and v1alpha use the same messages under different names.
"""

from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from google.protobuf.descriptor import FileDescriptor

from kvnode.base.codes import Grpc
from kvnode.proto import POOL
from kvnode.server.gateway.handlers.calls import Reply
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.rpc_table import SERVICES

_sent: WeakKeyDictionary[Reply, set[str]] = WeakKeyDictionary()
"""The names of the files that each open call has received."""


def _file_of_symbol(name: str) -> FileDescriptor:
    with suppress(KeyError):
        return POOL.FindFileContainingSymbol(name)
    with suppress(KeyError):
        return POOL.FindMethodByName(name).containing_service.file
    with suppress(KeyError):
        if message := POOL.FindFieldByName(name).containing_type:
            return message.file
    raise Refused(Grpc.NOT_FOUND, f"symbol not found: {name}")


def _file_of_name(name: str) -> FileDescriptor:
    with suppress(KeyError):
        return POOL.FindFileByName(name)
    raise Refused(Grpc.NOT_FOUND, f"file not found: {name}")


def _with_imports(first: FileDescriptor, sent: set[str]) -> list[bytes]:
    """Return a file and its transitive imports that are not in `sent`, and add them to `sent`."""
    sent.add(first.name)
    files = [first]
    for file in files:  # the list grows during the loop
        files += [imported for imported in file.dependencies if imported.name not in sent]
        sent.update(imported.name for imported in file.dependencies)
    return [file.serialized_pb for file in files]


def handle(response_type: Any, request: Any, reply: Reply) -> None:
    """Respond to one message of a reflection stream. Errors are responses and don't end it."""
    response = response_type(valid_host=request.host, original_request=request)
    query = request.WhichOneof("message_request")
    try:
        if query == "list_services":
            for name in sorted(SERVICES):
                response.list_services_response.service.add(name=name)
        elif query in ("file_by_filename", "file_containing_symbol"):
            find = _file_of_name if query == "file_by_filename" else _file_of_symbol
            files = _with_imports(find(getattr(request, query)), _sent.setdefault(reply, set()))
            response.file_descriptor_response.file_descriptor_proto.extend(files)
        elif query == "all_extension_numbers_of_type":
            # The schema is proto3 without custom options, so no message has extensions.
            name = request.all_extension_numbers_of_type
            _file_of_symbol(name)
            response.all_extension_numbers_response.base_type_name = name
        elif query == "file_containing_extension":
            extension = request.file_containing_extension
            name = f"{extension.containing_type} {extension.extension_number}"
            raise Refused(Grpc.NOT_FOUND, f"extension not found: {name}")
        else:
            raise Refused(Grpc.INVALID_ARGUMENT, "the request contains no known query")
    except Refused as refused:
        response.error_response.error_code = refused.status
        response.error_response.error_message = refused.text
    reply.send(response)
