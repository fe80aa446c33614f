"""A WSGI application that connects before its server forks. /KEY returns "PID VALUE MIRRORED"."""

import os

import kvnode

client = kvnode.connect(os.environ["STORE"], timeout=60)
client.get("site/a")
mirror = client.mirror("site/")


def application(environ, start_response):
    key = "site" + environ["PATH_INFO"]
    mirrored = mirror[key]
    start_response("200 OK", [])
    return [b"%d %b %b" % (os.getpid(), client.get(key).value, mirrored)]
