"""gRPC over HTTP/2. Start with `calls`, the interface between a method and its streams.

The server has three layers. `streams` deals in messages and statuses. `session` carries them over
HTTP/2, and `python_calls` within the process. `connection` decides when to read and write. The
other modules each do one job for those. Accounts and slots are explained in gateway/admission.

- A *handler callback* tells a method, such as Watch, what has happened to a call. For example,
  on_space says that a full stream accepts output again. The method answers through a CallTransport.
- A later stream may get the number of one that has ended. The *reuse count* tells them apart.
- A *parked message* is one that admission would refuse. It waits until this member has caught up
  with the leader, and is then checked again.
"""
