"""The commands that etcdctl or etcdutl has too, with their flags and their output.

Three of kvnode's own commands stand beside their close relatives: `status` in endpoint.py,
`migrate` in snapshot.py, and `session` in auth.py.
"""
