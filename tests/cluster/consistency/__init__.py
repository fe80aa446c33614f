"""Clients get right answers while members are killed, frozen or busy."""
