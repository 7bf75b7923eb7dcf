"""Runs verbs of `neumann-admin` as child processes, each as an operator could type it.

A child has the interpreter and the package of this process, and its environment with `environ` on top. It
never outlives this process, even if that is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from neumann.env.priority import BE_IDLE
from neumann.errors import NeumannError
from neumann.format.rpc import error_from_wire

_PACKAGE = str(Path(__file__).resolve().parents[2])
_LINE_BYTES_MAX = 1 << 26
_SAID_BYTES = 4000
_PARENT_DEATH_SIGNAL = 1
"""PR_SET_PDEATHSIG of prctl(2)."""


class ProgramEnd(NamedTuple):
    """How a verb ended: its exit status, and the last lines of its output and of its errors."""

    status: int
    output: str
    said: str

    @property
    def error(self) -> NeumannError:
        """Why it failed, from what it said with --format json or without."""
        try:
            plain = json.loads(self.said)
            detail = {**(plain.get("detail") or {}), "remedy": plain.get("remedy", "")}
            return error_from_wire((plain["code"], plain["error"], detail))
        except (ValueError, KeyError, AttributeError):
            return NeumannError(self.said.removeprefix("neumann-admin: ") or f"it ended with {self.status}")


def admin_command(*words: str) -> str:
    """The shell command that runs a verb with this package, wherever a shell starts it."""
    return shlex.join([*_admin(), *words])


def _admin(first: str = "") -> tuple[str, ...]:
    """`first` is Python that runs before it. -P ignores a directory `neumann` in the working directory."""
    code = f"import sys; sys.path.append({_PACKAGE!r}); {first}from neumann.cli.admin import main; main()"
    return sys.executable, "-P", "-c", code


class Programs:
    """See the module."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        self._environ = environ or {}
        self._libc = ctypes.CDLL(None)

    async def run(
        self, *words: str, is_idle: bool = False, heard: Callable[[str], None] | None = None
    ) -> ProgramEnd:
        """Run a verb to its end; `heard` gets each line of its output at once. A cancelled call kills it.
        With `is_idle` it takes only the time that no other process wants. If the system can't start it, that
        counts as its failure."""
        try:
            process = await self._start(words, is_idle)
        except OSError as error:
            return ProgramEnd(NeumannError.exit_code, "", f"{words[0]} can't be started: {error}")
        assert process.stdout is not None and process.stderr is not None
        try:
            output, said = await asyncio.gather(_last_line(process.stdout, heard), _tail(process.stderr))
            return ProgramEnd(await process.wait(), output, said)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()

    async def _start(self, words: Sequence[str], is_idle: bool) -> asyncio.subprocess.Process:
        environ = {**os.environ, **self._environ}
        environ.pop("NEUMANN_ADMIN", None)  # the node to ask is the one that runs here
        parent = os.getpid()

        def begin() -> None:
            self._libc.prctl(_PARENT_DEATH_SIGNAL, signal.SIGKILL)
            if os.getppid() != parent:  # it died before that call
                os._exit(1)

        return await asyncio.create_subprocess_exec(
            *_admin(BE_IDLE if is_idle else ""),
            *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=_LINE_BYTES_MAX,
            env=environ,
            start_new_session=True,  # Ctrl-C is for this process, which ends its children in order
            preexec_fn=begin,
        )


async def _last_line(stream: asyncio.StreamReader, heard: Callable[[str], None] | None) -> str:
    last = ""
    while line := await stream.readline():
        last = line.decode(errors="replace").rstrip("\n")
        if heard is not None:
            heard(last)
    return last


async def _tail(stream: asyncio.StreamReader) -> str:
    tail = b""
    while data := await stream.read(_SAID_BYTES):
        tail = (tail + data)[-_SAID_BYTES:]
    return tail.decode(errors="replace").strip().rpartition("\n")[2]
