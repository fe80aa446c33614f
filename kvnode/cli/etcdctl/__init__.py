"""The commands that etcdctl has too, with its flags and its output."""
