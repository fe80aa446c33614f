"""Records of the write-ahead log (WAL), and the thread that writes them."""
