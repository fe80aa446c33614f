"""Uses the client from many greenlets: `hosted_gevent.py URL`."""

from gevent import monkey

monkey.patch_all()

import os  # noqa: E402
import sys  # noqa: E402

import gevent.event  # noqa: E402

import kvnode  # noqa: E402

url = sys.argv[1].replace("127.0.0.1", "localhost")


def count(client):
    with client.lock("green-lock"):
        client.put("green", str(int(client.get("green").value) + 1))


with kvnode.connect(url, 60) as first, kvnode.connect(url, 60, token=lambda: "") as other:
    watch = first.watch("green")
    with gevent.Timeout(0.05, False):
        next(watch)
        sys.exit("the timeout did not interrupt the watch")
    gevent.spawn(other.put, "green", "0")  # runs only if the next line lets it
    assert next(watch).kv.value == b"0"
    gevent.joinall(
        [gevent.spawn(count, client) for client in [first, other] * 15], raise_error=True
    )
    assert first.get("green").value == b"30"

    lost = gevent.event.AsyncResult()
    first.revoke(
        first.lease(2, on_lost=lambda _: lost.set((gevent.get_hub(), first.get("nothing"))))
    )
    assert lost.get(timeout=60) == (gevent.get_hub(), None)

    descriptors = len(os.listdir("/dev/fd"))
    for _ in range(20):
        kvnode.connect(url, 60).get("green")
    assert len(os.listdir("/dev/fd")) <= descriptors
