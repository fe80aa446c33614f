"""Authentication in a gateway: logins, passwords and tokens."""
