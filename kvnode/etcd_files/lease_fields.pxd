"""The fields of etcd's leasepb.Lease. It occurs only in files, so kvnode/proto has no schema."""

from kvnode._core.bytes.protobuf_fields cimport WIRE_DELIMITED, WIRE_VARINT

cdef enum:
    FIELD_LEASE_ID = 1
    TAG_LEASE_ID = FIELD_LEASE_ID << 3 | WIRE_VARINT
    FIELD_LEASE_TTL = 2
    TAG_LEASE_TTL = FIELD_LEASE_TTL << 3 | WIRE_VARINT
    FIELD_LEASE_REMAINING_TTL = 3
    TAG_LEASE_REMAINING_TTL = FIELD_LEASE_REMAINING_TTL << 3 | WIRE_VARINT
    FIELD_LEASE_OWNER = 15  # kvnode's addition, as lease/owners encodes it
    TAG_LEASE_OWNER = FIELD_LEASE_OWNER << 3 | WIRE_DELIMITED
