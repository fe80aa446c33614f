"""Users, roles, tokens and permission checks.

A login names its user by a *user number*, which is never reused. A password change assigns a new
number, and so ends the user's earlier logins on every member. base/auth_epoch defines the auth
epoch, which tells a cache that permissions have changed.

Read records.pyx first, for what is stored. users.pyx changes it, and grants.pyx checks requests.
"""
