"""`RealEntropy` gives forked processes different random numbers, because its purpose is to separate them."""

import subprocess
import sys

FORKING = """
import os
from neumann.env.clock import RealEntropy

entropy = RealEntropy()
for _ in range(3):
    if os.fork() == 0:
        print(entropy.randrange(1 << 64), flush=True)
        os._exit(0)
    os.wait()
print(entropy.randrange(1 << 64))
"""


def test_forked_processes_draw_different_numbers():
    """Bug: each restarted worker drew the same delays, so healthy jobs kept meeting the one that crashed."""
    numbers = subprocess.check_output([sys.executable, "-c", FORKING], timeout=30).split()
    assert len(set(numbers)) == 4, "three children and their parent"
