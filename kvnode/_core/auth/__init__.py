"""Users, roles, tokens and permission checks. Python: server/gateway/users.py, api/auth.py."""
