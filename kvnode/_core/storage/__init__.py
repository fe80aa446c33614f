"""The store interface, over LMDB and over memtables."""
