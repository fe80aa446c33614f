"""What clients and nodes agree on: protobuf's encoding and the native protocol."""
