"""Uses both clients in the cells of a Jupyter kernel: `hosted_jupyter.py URL`."""

import sys

from jupyter_client.manager import start_new_kernel

manager, kernel = start_new_kernel()


def cell(code, on_output=lambda message: None):
    """Returns the name of the cell's error, if any."""
    reply = kernel.execute_interactive(code, stop_on_error=False, timeout=60, output_hook=on_output)
    return reply["content"].get("ename")


def interrupt(message):
    if message["msg_type"] == "stream":
        manager.interrupt_kernel()


try:
    assert not cell(f"import kvnode; url = {sys.argv[1]!r}; client = kvnode.connect(url, 60)")
    assert not cell("watch = client.watch('cell'); changes = client.mirror('cell').changes()")
    assert cell("print('waiting'); next(watch)", interrupt) == "KeyboardInterrupt"
    assert not cell("other = kvnode.AsyncClient(url, 60); await other.put('cell', '1')")
    assert not cell("assert next(watch).kv == next(changes).kv == await other.get('cell')")
    assert not cell("client.close(); await other.close()")
finally:
    kernel.stop_channels()
    manager.shutdown_kernel(now=True)
