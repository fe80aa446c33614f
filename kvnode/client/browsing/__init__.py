"""Lists the keys like folders, for `kvnode ls` and the console. Read `folders` first."""
