"""The helper process: reads jobs from an inherited socket, and writes their results to it.

A message is a length (4 bytes, little-endian) and MessagePack: [function, params] in, [error or nil, result]
out. The process ends when its input ends, so it never outlives its node.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import sys
from collections.abc import Mapping
from typing import IO, Any

import msgpack

from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, NeumannError, StorageFailed
from neumann.format.rpc import error_from_wire, error_to_wire, pack

LENGTH_BYTES = 4
PROGRAM = f"from {__name__} import main; main(int(sys.argv[1]))"
"""For `child.start_helper`."""
_MOVED = {
    "neumann.recovery.init_cluster:check_state": "neumann.backup.restore.init_cluster:check_state",
    "neumann.recovery.replay:count_content": "neumann.backup.restore.replay:count_content",
}
"""The jobs that a running 0.3.0 requests under another name, after an upgrade has replaced its files."""


def encode_job(function: str, params: Mapping[str, object]) -> bytes:
    """The message that starts a job."""
    return _encode((function, params))


def decode_result(answer: bytes) -> dict[str, Any]:
    """The result of a job; raises its error."""
    failure, result = msgpack.unpackb(answer, use_list=False, strict_map_key=False)
    if failure is not None:
        raise error_from_wire(failure)
    return dict(result)


def read_message(source: IO[bytes]) -> bytes | None:
    """The next message, without its length. None if the other end has gone."""
    try:
        size = int.from_bytes(source.read(LENGTH_BYTES), "little")
        message = source.read(size)
    except ConnectionResetError:  # it died before it had read the last result
        return None
    return message if 0 < size == len(message) else None


def _encode(message: object) -> bytes:
    packed = pack(message)
    return len(packed).to_bytes(LENGTH_BYTES, "little") + packed


def main(channel: int | None = None) -> None:
    """Serve until the end of the input. Release 0.3.0 passes no descriptor and uses the standard streams; it
    starts this module when an upgrade has replaced its files."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    is_first = True
    source: IO[bytes] = sys.stdin.buffer if channel is None else os.fdopen(channel, "rb")
    sink: IO[bytes] = sys.stdout.buffer if channel is None else os.fdopen(os.dup(channel), "wb")
    while request := read_message(source):
        answer = _encode(_answer(request))
        try:
            sink.write(answer)
            sink.flush()
        except ConnectionError:
            os._exit(0)  # the node was killed; a traceback would only clutter its log
        gc.collect()
        if is_first:  # the first job's imports are permanent, so later collections can skip them
            gc.freeze()
            is_first = False


def run_here(function: str, params: Mapping[str, object]) -> dict[str, Any]:
    """Run a job in this process, with the values and errors that it would have in a helper."""
    request = encode_job(function, params)[LENGTH_BYTES:]
    return decode_result(pack(_answer(request)))


def _answer(request: bytes) -> tuple[Any, Any]:
    function, params = msgpack.unpackb(request, use_list=False, strict_map_key=False)
    module, _, name = _MOVED.get(function, function).partition(":")
    assert module.startswith("neumann."), f"a job outside the package: {function}"
    try:
        return None, getattr(importlib.import_module(module), name)(RealDisk(), params)
    except NeumannError as error:
        return error_to_wire(error), None
    except OSError as error:
        return error_to_wire(StorageFailed(f"{name}: {error}")), None
    except (ValueError, KeyError, TypeError, AssertionError) as error:
        return error_to_wire(Corrupt(f"{name} could not read its input: {error!r}")), None


if __name__ == "__main__":
    main()
