"""Decides who sends a request, and whether they may. Start with `admission`.

`request_reports` passes the outcomes to the request log.

A request's user is *unresolved* if this member doesn't know its token or the name in its
certificate. This member may just be lagging, so it catches up before it refuses the request.
"""
