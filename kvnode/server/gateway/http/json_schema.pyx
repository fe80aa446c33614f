"""Builds the tables from which JSON is read and written, out of protobuf's descriptors.

So a field that is added to kvnode/proto needs no change here, if it has one of the FieldTypes.
"""

cdef dict types = {
    "int32": TYPE_INT32,
    "int64": TYPE_INT64,
    "uint32": TYPE_UINT32,
    "uint64": TYPE_UINT64,
    "enum": TYPE_ENUM,
    "bool": TYPE_BOOL,
    "bytes": TYPE_BYTES,
    "string": TYPE_STRING,
    "message": TYPE_MESSAGE,
}
cdef dict tables = {}  # by descriptor


cdef class Field:
    """One field of a message type."""


cdef class MessageTable:
    """The fields of one message type."""


cdef Field field_of(descriptor):
    cdef Field field = Field()
    for name in types:
        if descriptor.type == getattr(descriptor, f"TYPE_{name.upper()}"):
            field.type_name = name
    nested = descriptor.message_type
    if field.type_name is None or (nested is not None and nested.GetOptions().map_entry):
        raise TypeError(f"the type of {descriptor.full_name} has no JSON mapping")
    field.type = types[field.type_name]
    field.number = descriptor.number
    field.is_repeated = descriptor.is_repeated
    field.has_presence = descriptor.has_presence
    field.key = f'"{descriptor.name}":'.encode()
    field.json_name = descriptor.json_name
    if descriptor.containing_oneof is not None:
        field.oneof = descriptor.containing_oneof.full_name
    if nested is not None:
        field.message = table_of(nested)
    if descriptor.enum_type is not None:
        values = descriptor.enum_type.values
        # Of several names for a number, the first is written.
        field.enum_names = {value.number: f'"{value.name}"'.encode() for value in reversed(values)}
        field.enum_numbers = {value.name: value.number for value in values}
    return field


def table_of(descriptor) -> MessageTable:
    """Returns the table of a message type. Raises TypeError if a field can't be converted."""
    cdef MessageTable table = tables.get(descriptor)
    if table is None:
        # It is registered before its fields, because a transaction can contain another.
        table = tables[descriptor] = MessageTable()
        table.fields = []
        table.by_name = {}
        for _, member in sorted(descriptor.fields_by_number.items()):
            field = table.by_name[member.name] = table.by_name[member.json_name] = field_of(member)
            table.fields.append(field)
    return table
