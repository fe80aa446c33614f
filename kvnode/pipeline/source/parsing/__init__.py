"""The third stage: chooses the reader for a text, and checks what that reader returns.

Read `file_parser` first. The readers themselves are in pipeline/formats.
"""
