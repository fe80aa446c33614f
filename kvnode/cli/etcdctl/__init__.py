"""The commands that etcdctl or etcdutl has too, with their flags and their output.

Read kv.py first. Two of kvnode's own commands stand beside their close relatives: `status` in
endpoint.py, and `kvnode session` in auth.py.
"""
