"""Encoders and decoders for etcd's messages and for the envelope that carries them."""
