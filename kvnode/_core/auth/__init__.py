"""Users, roles, tokens and permission checks. Python: server/gateway/auth/users.py, api/auth.py."""
