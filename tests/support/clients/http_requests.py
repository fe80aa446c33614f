"""Sends plain HTTP requests to a node."""

import http.client


def ask(port: int, method: str, target: str, body: bytes | None = None) -> tuple[int, bytes]:
    """Sends one request on a new connection."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request(method, target, body)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()
