"""Authentication in a gateway: logins, passwords and tokens. Start with `authenticator`.

A login waits in `login_queue` until `passwords` checks it, and then gets a token from
`simple_tokens` or `jwt_tokens`. The checks of permissions are in `_core/auth/grants`.
"""
