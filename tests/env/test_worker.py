"""The helper process itself."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import msgpack

from neumann.env.helper_jobs import RealJobs
from neumann.env.helpers import Helpers
from neumann.env.worker import LENGTH_BYTES, encode_job
from neumann.storage.store.helper_jobs import VERIFY


def test_it_ends_quietly_when_its_node_is_gone() -> None:
    """A helper that was working when its node was killed left a traceback in the node's log."""
    request = msgpack.packb(("neumann.storage.store.helper_jobs:flush", {}))
    worker = subprocess.Popen(
        [sys.executable, "-c", "from neumann.env.worker import main; main()"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert worker.stdin is not None and worker.stdout is not None and worker.stderr is not None
    worker.stdout.close()
    worker.stdin.write(len(request).to_bytes(LENGTH_BYTES, "little") + request)
    worker.stdin.close()
    with worker.stderr:
        assert worker.stderr.read() == b""
    assert worker.wait() == 0


async def test_output_at_start_up_does_not_reach_the_channel(tmp_path, monkeypatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('agent started', flush=True)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    jobs, helpers = RealJobs(), Helpers(1)
    try:
        result = await asyncio.wait_for(jobs.run(VERIFY, {"tables": []}), 60)
        helpers.submit(VERIFY, {"tables": []})
        assert helpers.results() == [result]
    finally:
        helpers.close()
        await jobs.close()


def test_it_serves_release_0_3_0_through_the_standard_streams() -> None:
    command = [sys.executable, "-c", "from neumann.env.worker import main; main()"]
    done = subprocess.run(command, input=encode_job(VERIFY, {"tables": []}), capture_output=True, check=True)
    assert msgpack.unpackb(done.stdout[LENGTH_BYTES:])[0] is None
