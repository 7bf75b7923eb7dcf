"""The ways to lose a data directory while its node runs. Each function in LOSSES gets its path."""

import shutil


def empty(data):
    """Delete everything but hidden files, as `rm -r *` does."""
    for path in data.glob("[!.]*"):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def replace_with_copy(path):
    """Give the path the same content under new inodes."""
    old = path.rename(path.with_name("old"))
    if old.is_dir():
        shutil.copytree(old, path)
    else:
        shutil.copy(old, path)


LOSSES = {
    "deleted": shutil.rmtree,
    "renamed": lambda data: data.rename(data.with_name("old")),
    "replaced": replace_with_copy,
    "emptied": empty,
    "raft deleted": lambda data: shutil.rmtree(data / "raft"),
    "store deleted": lambda data: shutil.rmtree(data / "store"),
    "segment deleted": lambda data: max(data.glob("raft/wal/*.wal")).unlink(),
    "segment replaced": lambda data: replace_with_copy(max(data.glob("raft/wal/*.wal"))),
}


def files_in(data):
    """Return the content of each file below this directory by path, and False for each directory."""
    return {path: path.is_file() and path.read_bytes() for path in (data, *data.rglob("*")) if path.exists()}
