"""`kvnode conformance`: tests a binding of the native protocol. See docs/guides/test-a-binding.md.

    case --JSON lines--> adapter and binding --ZeroMQ--> proxy --> three members

`runner` gives each of the `cases` a `trial`, with a new adapter and a new proxy. The `referee`
checks every frame that the binding sends.
"""

from kvnode.base.extras import need

need("server", "uvloop", "kvnode conformance")
