"""Values that are well-formed for their field, but that nobody expects there."""

PEER_URLS = (
    "http://$NEW_HOST:2380",
    "https://$NEW_HOST:2380",
    "http://*:1",
    "http://127.0.0.1;lo:1",
    "http://a b:1",
    "http://\u00fc:1",
    "https://a..b:1",
    "http://-:1",
    "http://127.0.0.1:0",
    f"https://{'a' * 64}:1",
    f"http://{'a.' * 500}a:1",
    "http://[::1%no]:1",
    "https://[::1%no]:1",
    "https://127.0.0.1:1",
    "HTTPS://127.0.0.1:1",
    f"unix:///{'a' * 200}",
    f"unixs:///{'a' * 200}",
    "unix://@",
    "unix://*",
    "unix:///dev/null",
    "http://{0}%s:1",
)
"""A cluster accepts these, but can't reach them."""
MALFORMED_URLS = (
    "",
    "http://[::1:1",
    "http://[a]:1",
    "http://a\0:1",
    "unix://\0",
    "http://a:65536",
    "http://:1",
    "tcp://a:1",
    "http://\u2100:1",
)
NUMBERS = (0, 1, 2, 3, 255, 256, 65535, 2**31 - 1, 2**31, 2**32 - 1, 2**63 - 1, 2**63, 2**64 - 1)
TEXTS = (
    "",
    "a",
    "b",
    "\0",
    "../a",
    '%s{0}\r\n"',
    "\U0001f511",
    "a" * 73,
    "a" * 500,
    "a" * 70_000,
    "3.6",
    "9" * 5000 + ".0",
    "JDJhJDA0JA==",
)
