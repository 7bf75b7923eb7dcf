"""One running instance of an example web service."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.pages import DOCS
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.process import command_line


class Instance:
    """A web server with its workers, in a process group of their own."""

    def __init__(self, data, command, environ):
        (self.port,) = free_ports(1)
        self.data = data
        self._command = [sys.executable, "-m", *command.format(port=self.port).split()]
        path = f"{DOCS / 'examples/web'}:{data.parent}"
        self._environ = {**os.environ, **environ, "DATA_DIR": str(data), "PYTHONPATH": path}
        self.process = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process is not None:
            self.kill()

    def start(self):
        self.process = subprocess.Popen(
            self._command, env=self._environ, cwd=self.data.parent, process_group=0
        )

    def stop(self):
        self.process.terminate()

    def wait(self):
        self.process.wait(90)
        self.process = None

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.wait()

    def workers(self):
        pid = self.process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return [child for child in map(int, children) if "resource_tracker" not in command_line(child)]

    def request(self, method, path):
        """The body of a successful response, or None."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            try:
                connection.request(method, path)
                response = connection.getresponse()
                return json.load(response) if response.status == 200 else None
            except (OSError, http.client.HTTPException):
                return None

    def wait_safe(self):
        wait_until(lambda: (self.request("GET", "/ready") or {}).get("verdict") == "SAFE", "it is SAFE", 120)
