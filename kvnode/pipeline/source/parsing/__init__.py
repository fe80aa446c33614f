"""The third stage: chooses the reader for a text, and checks what that reader returns."""
