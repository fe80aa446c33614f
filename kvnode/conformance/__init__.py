"""`kvnode conformance`: tests a binding of the native protocol. See docs/guides/test-a-binding.md.

    case --JSON lines--> adapter and binding --ZeroMQ--> proxy --> three members

A binding is a client library, in any language (see the glossary). Read `trial` first, and then a
module of `cases`, such as cases/failover.py. `runner` runs them all.

  - The *adapter* is a program by the binding's author. It reads commands such as a put, calls the
    binding, and prints the replies.
  - A *case* tests one behaviour. It gives commands to the adapter, and faults to the proxy.
  - A *trial* is one run of a case, with a new adapter and a new proxy.
  - A *fault* is a function that the proxy calls with each message. It may change or withhold it.
  - The *protocol checker* (`Referee`) checks every frame that the binding sends, in every case.
"""

from kvnode.base.extras import need

need("server", "uvloop", "kvnode conformance")
