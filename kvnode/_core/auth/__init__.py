"""Users, roles, tokens and permission checks. Python: server/gateway/auth/authenticator.py, api/handlers/auth.py."""
