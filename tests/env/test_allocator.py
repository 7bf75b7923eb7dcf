"""Freed buffers go back to the operating system, unless the operator has tuned glibc."""

import os
import platform
import subprocess
import sys

import pytest

MIB = 1024 * 1024
PRINT_KEPT_BYTES = f"""
import mmap, pathlib
from neumann.env.allocator import stop_keeping_large_buffers
def resident_bytes():
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE
stop_keeping_large_buffers()
before = resident_bytes()
for _ in range(2):  # By default, the first buffer makes glibc keep the second.
    b"x" * {16 * MIB}
print(resident_bytes() - before)
"""
TUNABLES = f"glibc.malloc.mmap_threshold={30 * MIB}:glibc.malloc.trim_threshold={60 * MIB}"


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")
@pytest.mark.parametrize(
    "tuning",
    [
        {},
        {"MALLOC_MMAP_THRESHOLD_": str(30 * MIB), "MALLOC_TRIM_THRESHOLD_": str(60 * MIB)},
        {"GLIBC_TUNABLES": TUNABLES},
    ],
)
def test_a_large_buffer_is_kept_only_if_the_operator_says_so(tuning):
    kept = int(subprocess.check_output([sys.executable, "-c", PRINT_KEPT_BYTES], env=os.environ | tuning))
    assert (kept > 8 * MIB) == bool(tuning)
