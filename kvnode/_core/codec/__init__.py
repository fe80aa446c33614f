"""Encodes and decodes etcd's messages, and the envelope that carries them."""
