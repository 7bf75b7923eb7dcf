"""docs/guides/http.md: its commands print what the page says, and its job queue loses and repeats nothing."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import socketserver
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tests.procedures import readme
from tests.support import programs
from tests.support.cluster import Cluster, Member, must, run
from tests.support.pages import DOCS, blocks
from tests.support.ports import first_readable

PAGE = DOCS / "guides/http.md"
PRINTED = "http://127.0.0.1:9090"
WORKERS, JOBS = 3, 40


def test_the_commands_say_what_is_printed(tmp_path: Path) -> None:
    programs.require("curl")
    texts = [block.text for block in blocks(PAGE) if block.language == "console"]
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        replaced = {PRINTED: cluster.members[0].admin_url}
        assert sum(readme.check_text(text, replaced) for text in texts) == 6


@contextlib.contextmanager
def queue_at(url: str, directory: Path, workers: int) -> Iterator[Path]:
    """The page's script. Its workers write each job into the file `done`."""
    programs.require("curl")
    [text] = [block.text for block in blocks(PAGE) if block.language == "sh"]
    assert len([line for line in text.splitlines() if line]) <= 30
    queue, job = directory / "queue", directory / "job"
    queue.write_text(text.replace(PRINTED, url))
    job.write_text(f'#!/bin/bash\nsleep 0.05; echo "$1" >> {directory}/done\n')
    job.chmod(0o755)
    working = [subprocess.Popen(["bash", queue, "work", job], start_new_session=True) for _ in range(workers)]
    try:
        yield queue
    finally:
        for worker in working:
            os.killpg(worker.pid, signal.SIGTERM)
            worker.wait()


def wait_until_done(node: Member) -> None:
    deadline = time.monotonic() + 60
    while (tables := node.request("GET", "/kv").body.get("tables")) != ["jobs"]:
        assert time.monotonic() < deadline, f"jobs are left in {tables}"
        time.sleep(0.1)


def test_the_queue_does_each_job_once(tmp_path: Path) -> None:
    """Also if the node is killed meanwhile: requests break, and are sent again."""
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        node = cluster.members[0]
        with queue_at(node.admin_url, tmp_path, WORKERS) as queue:
            for number in range(JOBS):
                must(["bash", queue, "add", json.dumps({"mail to": f'"{number}" \\'})])
                if number == JOBS // 2:
                    node.kill()
                    node.start("--bootstrap")
            wait_until_done(node)
    recipients = [json.loads(line)["mail to"] for line in (tmp_path / "done").read_text().splitlines()]
    assert sorted(recipients) == sorted(f'"{number}" \\' for number in range(JOBS))


@contextlib.contextmanager
def losing_first_responses(node: Member) -> Iterator[str]:
    """The URL of a proxy. It passes each request on, but the answer only if the request is a repetition."""
    seen = set()

    class Proxy(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection((node.host, node.admin_port)) as onward:
                request = b""
                while True:
                    source = first_readable(self.request, onward)
                    data = source.recv(65536)
                    if not data or (source is onward and request not in seen):
                        seen.add(request)
                        return
                    if source is onward:
                        self.request.sendall(data)
                    else:
                        request += data
                        onward.sendall(data)

    with socketserver.TCPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def test_the_queue_does_a_job_although_responses_are_lost(tmp_path: Path) -> None:
    """Bug: a worker had taken a job, and the connection broke when it looked whose name is there. It believed
    that another worker was faster, so nobody did the job."""
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        node = cluster.members[0]
        with losing_first_responses(node) as url, queue_at(url, tmp_path, 1) as queue:
            added = run(["bash", queue, "add", "7"])
            wait_until_done(node)
    assert (added.code, (tmp_path / "done").read_text()) == (0, "7\n")
