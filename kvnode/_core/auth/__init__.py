"""Users, roles, tokens and permission checks. Python: server/gateway/auth, api/handlers/auth.py."""
