"""Safe ways to find, write and check files and folders."""
