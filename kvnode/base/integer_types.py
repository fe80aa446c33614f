"""Distinct types for the numbers that packages pass to each other."""

from typing import NewType

Term = NewType("Term", int)
Index = NewType("Index", int)
MemberID = NewType("MemberID", int)
