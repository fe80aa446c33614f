"""A program of programs.py that sends gets with plain pyzmq, from a thread for each connection.

The largest number of requests in a message precedes the job.
"""

import itertools
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import zmq

from kvnode.base.codes import Kind
from kvnode.base.wire import protos
from kvnode.base.wire.protocol import VERSION, Opcode
from kvnode.net import native

TIMEOUT_MS = 60_000


def connect(url: str) -> zmq.Socket[bytes]:
    socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
    socket.sndhwm = socket.rcvhwm = socket.linger = 0
    socket.rcvtimeo = TIMEOUT_MS
    socket.connect(url)
    hello = protos.Hello.encode(version_min=VERSION, version_max=VERSION)
    socket.send(native.encode_message(Opcode.HELLO, hello))
    assert native.decode_header(socket.recv()).opcode == Opcode.HELLO_OK
    return socket


def receive(socket: zmq.Socket[bytes]) -> int:
    """Waits for a whole message. Returns the number of its responses."""
    joiner = native.PieceJoiner()
    while (message := joiner.add(socket.recv())) is None:
        pass
    header = native.decode_header(message)
    if header.opcode != Opcode.RESPONSES:
        return 0
    assert not any(code for _, code, _, _ in native.decode_responses(message, header.items))
    return header.items


def main(message_requests: int, job: SimpleNamespace) -> None:
    bodies = [protos.RangeRequest.encode(key=b"key/%d" % n) for n in range(job.keys)]
    done = [0] * job.connections
    is_running = True

    def repeat(number: int) -> None:
        requests = ((n, Kind.RANGE, 0, bodies[n % job.keys]) for n in itertools.count(1))
        with connect(job.urls[number % len(job.urls)]) as socket:
            answered = job.tasks
            while is_running:
                for some in itertools.batched(
                    itertools.islice(requests, answered), message_requests, strict=False
                ):
                    socket.send(native.encode_requests(0, 0, some))
                answered = receive(socket)
                done[number] += answered

    with ThreadPoolExecutor(job.connections) as pool:
        threads = pool.map(repeat, range(job.connections))
        for seconds in (job.warm_up_seconds, job.seconds):
            time.sleep(seconds)
            print(sum(done), time.perf_counter(), time.process_time(), flush=True)
        is_running = False
        list(threads)  # raises their errors


if __name__ == "__main__":
    main(int(sys.argv[1]), SimpleNamespace(**json.loads(sys.argv[2])))
