"""Links between members that are slow, cut, encrypted or hostile."""
