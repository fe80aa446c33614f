"""Certificates, users and logins."""
