"""A source that does not fit into the temporary folder."""

import gzip
import os
import resource
import subprocess
import sys

import pytest

from kvnode.base.limits import PIPELINE_SPOOL_BYTES


def limit_file_size():
    resource.setrlimit(resource.RLIMIT_FSIZE, (PIPELINE_SPOOL_BYTES // 2,) * 2)


@pytest.mark.slow(seconds=2)
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.parquet"])
def test_the_error_names_the_folder_and_the_remedy(tmp_path, name):
    value = "x" * (PIPELINE_SPOOL_BYTES // 16)
    data = "".join(f'{{"k": {number}, "v": "{value}"}}\n' for number in range(20)).encode()
    (tmp_path / name).write_bytes(gzip.compress(data, 0) if name.endswith(".gz") else data)
    done = subprocess.run(
        [sys.executable, "-m", "kvnode", "validate", tmp_path / name, "--key-template={k}"],
        env=os.environ | {"TMPDIR": str(tmp_path)},
        preexec_fn=limit_file_size,
        capture_output=True,
        text=True,
        timeout=120,
    )
    [message] = done.stderr.splitlines()
    assert f"{tmp_path}: the folder for temporary files has no room" in message
    assert "set TMPDIR" in message and done.returncode == 6
