"""Makes Python list directories in a fixed order, to find code that depends on the file system's order.

    VENV/bin/python -m tests.support.listing_order sorted|reversed

This installs itself permanently in that virtual environment, so it reaches every process that a test starts.
"""

import os
import sys


class _Entries:
    """The interface of the iterator that `os.scandir` returns."""

    def __init__(self, entries):
        self._entries = iter(entries)

    def __iter__(self):
        return self

    def __next__(self):
        return next(self._entries)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()

    def close(self):
        self._entries = iter(())


def apply(*, reverse):
    """Change the order in this process. pathlib, glob and shutil build on these two functions."""
    real_listdir, real_scandir = os.listdir, os.scandir

    def listdir(path=None):
        return sorted(real_listdir(path), reverse=reverse)

    def scandir(path=None):
        with real_scandir(path) as entries:
            return _Entries(sorted(entries, key=lambda entry: entry.name, reverse=reverse))

    os.listdir, os.scandir = listdir, scandir
    os.supports_fd.update([listdir, scandir])


def main():
    # Every process of the environment imports this module, and some tests check what a process has imported.
    import argparse
    import shutil
    import sysconfig

    parser = argparse.ArgumentParser(prog="python -m tests.support.listing_order")
    parser.add_argument("order", choices=["sorted", "reversed"])
    reverse = parser.parse_args().order == "reversed"
    if sys.prefix == sys.base_prefix:
        parser.error(f"{sys.executable} is not in a virtual environment; run it with the Python of one")

    # Python runs the import line of a .pth file at startup.
    packages = sysconfig.get_path("purelib")
    shutil.copy(__file__, packages)
    with open(f"{packages}/listing_order.pth", "w") as hook:
        hook.write(f"import listing_order; listing_order.apply(reverse={reverse})\n")


if __name__ == "__main__":
    main()
