"""Users, roles, tokens and permission checks."""
