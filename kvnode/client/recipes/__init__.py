"""What the client builds from several requests: leases, locks, mirrors and others.

A *mirror* is a copy of a prefix in memory, which a watch keeps current. Read `mirror`, or `lease`
and then `lock`. `key_codec` says how nested data becomes keys, for mirrors and for the pipeline.
"""
