"""The client with forks, pickling, signals, and programs that forget to close it."""

import copy
import inspect
import os
import pickle
import signal
import subprocess
import sys
import textwrap

import pytest

import kvnode
from kvnode import Client, Code
from kvnode.base import errors
from kvnode.client import results
from kvnode.client.links.link import ConnectionLost

START = """
import asyncio, gc, os, signal, sys, threading, warnings
import kvnode
url = sys.argv[1]
"""


def run(url: str, program: str) -> str:
    """Runs a program that must succeed without any warning, and returns its output."""
    done = subprocess.run(
        [
            sys.executable,
            "-Wignore::DeprecationWarning",
            "-c",
            START + textwrap.dedent(program),
            url,
        ],
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize(
    "fork", ["ctypes.PyDLL(None).fork", pytest.param("os.fork", marks=pytest.mark.slow(seconds=10))]
)
def test_children_get_their_own_responses(url: str, fork: str) -> None:
    if fork != "os.fork" and "COVERAGE_PROCESS_CONFIG" in os.environ:
        pytest.skip("under coverage, Python 3.14 crashes after a fork that it was not told of")
    run(
        url,
        f"""
        import ctypes
        client = kvnode.connect(url, timeout=60)
        client.put("a", "a"), client.put("b", "b"), client.delete("late")
        lock = client.lock("forks")
        lock.acquire()
        watch, mirror = client.watch("late"), client.mirror()
        go, start = os.pipe()
        children = []
        for key in (b"a", b"b"):
            children.append({fork}())
            if not children[-1]:
                signal.alarm(120)
                os.read(go, 1)
                assert mirror["late"] == next(watch).kv.value == b"1"
                assert all(client.get(key).value == key for _ in range(100))
                assert not lock.held and not lock.acquire(blocking=False)
                lock.release()
                client.close()
                gc.collect()
                sys.exit()
        client.put("late", "1")
        os.write(start, b"ab")
        assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]
        client.put("late", "2", guard=lock)
        assert [next(watch).kv.value for _ in "12"] == [b"1", b"2"]
        lock.release()
    """,
    )


@pytest.mark.slow(seconds=10)
def test_a_pool_returns_errors_and_results(url: str) -> None:
    assert (
        run(
            url,
            """
        import multiprocessing
        client = kvnode.connect(url, timeout=60)
        client.put("a", "0")

        def put(lease):
            return client.put("a", "1", lease=lease, prev_kv=True)

        with multiprocessing.get_context("fork").Pool(1) as pool:
            try:
                pool.apply(put, [7])
            except kvnode.RequestError as error:
                print(error.code.name, pool.apply(put, [0]).prev_kv.value)
    """,
        )
        == "LEASE_NOT_FOUND b'0'\n"
    )


def copies(original: object) -> list[object]:
    return [
        copy.deepcopy(original),
        *(
            pickle.loads(pickle.dumps(original, protocol))  # noqa: S301
            for protocol in range(pickle.HIGHEST_PROTOCOL + 1)
        ),
    ]


def test_every_error_survives_pickling() -> None:
    special = [
        errors.RequestError(Code.NO_SPACE, "detail"),
        errors.RequestError.of_grpc(9, "text"),
        errors.CompactedError(7),
        errors.LockLostError(b"name"),
        errors.NewerFormatError("x", 2, 1),
        errors.CorruptionError("text", "path", 3),
        errors.PartialBatchError("text", [range(2)], []),
        errors.UncertainBatchError("text", [range(2)], [range(2, 4)]),
        ConnectionLost("text", 1, True),
    ]
    plain = [
        kind("text")
        for _, kind in inspect.getmembers(errors, inspect.isclass)
        if issubclass(kind, Exception) and kind not in map(type, special)
    ]
    for error in special + plain:
        for made in copies(error):
            assert (type(made), str(made), vars(made)) == (type(error), str(error), vars(error))


def test_every_result_survives_pickling(client: Client) -> None:
    nested = client.txn(then=[kvnode.put("a", "1"), kvnode.txn(then=[kvnode.get("a")])])
    for result in (nested, *(kind.decode(b"") for kind in results.RESULTS.values())):
        assert all(made == result for made in copies(result))


def test_pickling_a_client_says_what_to_do(client: Client) -> None:
    with client.mirror("none") as mirror:
        for instance in (client, mirror, kvnode.AsyncClient("tcp://a:1")):
            with pytest.raises(TypeError, match="connect in the other process"):
                pickle.dumps(instance)


def test_an_exception_from_a_signal_handler_reaches_the_caller(url: str) -> None:
    run(
        url,
        """
        import random
        random.seed(1)
        client = kvnode.connect(url, timeout=60)
        client.put("a", "1"), client.put("b", "2")

        def interrupt(*_):
            global raised
            raised = kind()
            raise raised

        # Python 3.13.5 lets such an exception escape from a `while` directly inside `try`.
        def read_until_interrupted():
            while raised is None:
                client.get("a")

        signal.signal(signal.SIGALRM, interrupt)
        for kind in [TimeoutError, KeyboardInterrupt, ValueError, BlockingIOError] * 50:
            raised = None
            if random.random() < 0.2:       # interrupt a first call, which starts the thread
                client.close()
                client = kvnode.connect(url, timeout=60)
            try:
                signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 1e-3))
                read_until_interrupted()
                sys.exit("the exception was swallowed")
            except kind as error:
                assert error is raised
            assert client.get("b").value == b"2"
    """,
    )


def test_ctrl_c_takes_a_waiter_out_of_the_queue(url: str, client: Client) -> None:
    program = START + "kvnode.connect(url, timeout=60).lock('jobs', ttl=600).acquire()"
    with (
        client.lock("jobs"),
        client.watch("jobs/", prefix=True) as keys,
        subprocess.Popen([sys.executable, "-c", program, url], stderr=subprocess.PIPE) as waiter,
    ):
        next(keys)
        waiter.send_signal(signal.SIGINT)
        assert b"KeyboardInterrupt" in waiter.communicate()[1]
    assert client.lock("jobs").acquire(blocking=False)


@pytest.mark.slow(seconds=10)
def test_signal_and_exit_handlers_may_use_the_client(url: str) -> None:
    assert (
        run(
            url.replace("127.0.0.1", "localhost"),
            """
        import atexit
        client = kvnode.connect(url, timeout=60)
        atexit.register(lambda: print(client.delete("signal").deleted))
        watch = client.watch("signal")
        signal.signal(signal.SIGALRM, lambda *_: client.put("signal", "seen"))
        signal.setitimer(signal.ITIMER_REAL, 0.02)
        print(next(watch).kv.value)
    """,
        )
        == "b'seen'\n1\n"
    )


def test_forgotten_clients_warn_and_leak_nothing(url: str) -> None:
    run(
        url,
        """
        def used():
            return len(os.listdir("/dev/fd")), threading.active_count()

        async def forget():
            await kvnode.AsyncClient(url, 60).get("a")

        gc.disable()
        before = used()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in range(5):
                kvnode.connect(url, 60).get("a")
                kvnode.connect(url, 60).mirror("a").get("a")
                asyncio.run(forget())
                with kvnode.connect(url, 60) as client:
                    client.get("a")
            assert used() == before
            gc.collect()
        assert [entry.category for entry in caught] == [ResourceWarning] * 15, set(map(str, caught))
    """,
    )


@pytest.mark.slow(seconds=10)
def test_an_async_client_that_outlives_its_loops_leaks_nothing(url: str) -> None:
    run(
        url,
        """
        before = len(os.listdir("/dev/fd"))
        client = kvnode.AsyncClient(url, 60)
        for _ in range(5):
            asyncio.run(client.put("a"))
            loop = asyncio.new_event_loop()
            loop.run_until_complete(client.put("a"))
        del client, loop
        gc.collect(), gc.collect()
        assert len(os.listdir("/dev/fd")) == before
        left_open = kvnode.AsyncClient(url, 60)
        asyncio.run(left_open.put("a"))
    """,
    )


def test_cleanup_after_the_threads_have_ended_does_not_hang(url: str) -> None:
    assert (
        run(
            url,
            """
        signal.alarm(60)
        client = kvnode.connect(url, timeout=60)

        def work(client, unused, write=os.write, refusal=kvnode.CallerError):
            with client, client.watch("a"), client.lease(), client.lock(url):
                try:
                    yield
                finally:
                    for caller in (client, unused):
                        try:
                            caller.get("a")
                        except refusal as error:
                            write(1, b"%d" % ("atexit" in str(error)))

        unfinished = work(client, kvnode.connect(url))
        next(unfinished)
    """,
        )
        == "11"
    )
