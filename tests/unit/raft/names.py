"""The names of Raft's message types, as scripts and fault rules spell them."""

from kvnode.raft import types

MESSAGE_NAMES = {
    number: name.lower().replace("_", "-")
    for name, number in vars(types).items()
    if type(number) is int and number and not name.startswith(("ENTRY_", "CONTEXT_", "NUMBER_"))
}
assert MESSAGE_NAMES.keys() == types.MESSAGE_TYPES
