"""Counts the memory that a gateway holds for its clients, and decides who has to wait for it.

Start with `accounts`. Large messages take their memory from `pools`, and `stalls` disconnects the
clients that keep it from others. `monitor` measures the process, because libraries allocate too.
docs/internals/memory.md has the rules, and config/memory_plan the sizes.

- An *account* counts the memory that the gateway holds for one client. A client is a connection, or
  a call made inside the process. To *charge* bytes is to add them to an account.
- A message is *large* above 64 KiB. It needs a *reservation* in a *pool*, which is *granted* in the
  order of arrival. *Medium* and *oversized* messages have pools of their own.
- All else is *general memory*: calls, watches, small messages, and what the transports hold.
- A *slot* is a connection's permission to have one unary call open.
- The gateway is *overloaded* while its requests in execution take so much that it reads no client.
  It is under *memory pressure* then, and while half of the general memory is in use.
"""
