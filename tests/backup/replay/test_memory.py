"""A restore of a long log from an object store fits a small container, together with its helper processes.

`write_starts(root, 1)` writes a repository with one backup of one row, and `write_log` appends a log file to
it. `serving` runs a local S3 server that has a directory at LOCATION.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

import neumann
from neumann.backends.keys import create_key_file
from neumann.format import command, names, special
from neumann.format.frame import Kind
from tests.backup.restore.restoring import DISK
from tests.support.bucket import LOCATION, serving
from tests.support.cluster import must
from tests.support.histories import Cluster, rows_in
from tests.support.many_starts import write_log, write_starts
from tests.support.process import process_tree

MIB = 1024 * 1024
SEGMENTS = 4
RESTORE_SCRIPT = f"""
import os, sys, neumann
from neumann.backup.replay import replay
os.sched_getaffinity = lambda _: range(64)
replay.FLUSH_ROWS = 100  # A log of so few entries would get no helpers.
repo = neumann.Repository({LOCATION!r}, encryption_key_file=sys.argv[2])
assert repo.restore(sys.argv[1], until="latest").rows == 1 + {SEGMENTS} * 128
"""


def resident_bytes(pid):
    """Return the resident memory of the restore process and its helpers.

    A helper that has not reached its `exec` is left out, because it would show the memory of the restore.
    """
    pages = 0
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for process_id in process_tree(pid):
            if process_id == pid or RESTORE_SCRIPT not in Path(f"/proc/{process_id}/cmdline").read_text():
                pages += int(Path(f"/proc/{process_id}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGESIZE")


@pytest.mark.release
@pytest.mark.parametrize(
    ("make_value", "is_encrypted"),
    [(os.urandom, False), (os.urandom, True), (bytes, True)],
    ids=["plain", "encrypted", "compressed"],
)
def test_full_segments_need_less_than_450_mib(tmp_path, make_value, is_encrypted):
    # Each segment has 128 values of 0.5 MiB. The last one is not sealed, and is archived as a part.
    root = tmp_path / "repo"
    [state] = write_starts(root, 1)
    value = command.pack_value(make_value(MIB // 2))
    seal = special.encode(special.Marker(seal=True))
    for number in range(1, SEGMENTS + 1):
        puts = [(Kind.DATA, command.encode_put("rows", f"{n}-{number}", value)) for n in range(128)]
        if number < SEGMENTS:
            state = write_log(root, state, [*puts, seal])
        else:
            write_log(root, state, puts, names.PART)

    key_file = ""
    if is_encrypted:
        key_file = str(tmp_path / "key")
        create_key_file(key_file)
        source = neumann.Repository(root)
        root = tmp_path / "encrypted"
        root.mkdir()
        assert source.copy_to(neumann.Repository(root, encryption_key_file=key_file)).ok

    # Restore in another process, and sample its memory every 50 ms.
    arguments = [sys.executable, "-c", RESTORE_SCRIPT, tmp_path / "data", key_file]
    peak = 0
    with serving(root) as bucket, subprocess.Popen(arguments, env=os.environ | bucket.environ) as restore:
        while restore.returncode is None:
            peak = max(peak, resident_bytes(restore.pid))
            with contextlib.suppress(subprocess.TimeoutExpired):
                restore.wait(0.05)

    assert restore.returncode == 0
    assert 64 * MIB < peak < 450 * MIB


def test_frames_may_span_the_pieces_of_a_download(tmp_path, monkeypatch):
    """An encrypted directory is read like a remote one."""
    monkeypatch.setattr("neumann.env.scratch._SPILLING_MEMORY_BYTES", 0)
    monkeypatch.setattr("neumann.env.scratch._PIECE_BYTES", 199)
    monkeypatch.setattr("neumann.backends.encrypted._PIECE_BYTES", 1000)

    cluster = Cluster.fresh(DISK, str(tmp_path), archive=f"{tmp_path}/repo/wal")
    for number in range(60):
        cluster.put(str(number), os.urandom(number) + bytes(number**3))
    cluster.seal()

    key_file = str(tmp_path / "key")
    create_key_file(key_file)
    (tmp_path / "encrypted").mkdir()
    encrypted = neumann.Repository(tmp_path / "encrypted", encryption_key_file=key_file)
    assert neumann.Repository(tmp_path / "repo").copy_to(encrypted).ok

    encrypted.restore(tmp_path / "restored", until="latest")
    assert rows_in(DISK, f"{tmp_path}/restored") == cluster.rows


PRINT_PAGE_FAULTS = f"""
import resource, sys, neumann
buffer = bytearray({4 * MIB})
def page_faults_of_copies():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(50):
        bytes(buffer)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before
print(page_faults_of_copies())
neumann.Repository({LOCATION!r}).restore(sys.argv[1], until="latest")
print(page_faults_of_copies())
"""


@pytest.mark.integration
def test_a_restore_leaves_the_allocator_of_its_caller_alone(tmp_path):
    """Bug: after a remote restore, glibc gave each large buffer to the kernel, and faulted it in again."""
    write_starts(tmp_path / "repo", 1)
    with serving(tmp_path / "repo") as bucket:
        output = must([sys.executable, "-c", PRINT_PAGE_FAULTS, tmp_path / "data"], bucket.environ)

    before, after = map(int, output.split())
    assert after < before + 10 * 4 * MIB // os.sysconf("SC_PAGESIZE"), "most copies reuse their pages"
