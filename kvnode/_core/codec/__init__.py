"""Encodes and decodes etcd's messages, and the envelope that carries them. Python: proto."""
