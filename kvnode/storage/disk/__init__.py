"""Files and free space, whatever is stored in them."""
