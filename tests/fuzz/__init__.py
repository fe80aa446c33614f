"""`fuzz(data)` functions, which must succeed or raise the tested module's own error."""
