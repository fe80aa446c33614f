"""Everything on the client port that is not gRPC: the HTTP server, its pages and JSON.

Read `exchange` first: it is one request with its response. `server` receives exchanges through
`http1`, `http2` and `websocket`. `application` routes them to `probes`, `metrics` or
`json_gateway`, which uses the other json_ modules.
"""
