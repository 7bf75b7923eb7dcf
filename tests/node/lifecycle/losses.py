"""The ways to lose a data directory."""

import shutil


def empty(data):
    for path in data.glob("[!.]*"):
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def replace_with_copy(path):
    old = path.rename(path.with_name("old"))
    shutil.copytree(old, path) if old.is_dir() else shutil.copy(old, path)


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
    return {path: path.is_file() and path.read_bytes() for path in (data, *data.rglob("*")) if path.exists()}
