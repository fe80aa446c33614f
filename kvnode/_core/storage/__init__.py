"""The store interface and its implementation over LMDB."""
