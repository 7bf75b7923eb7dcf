"""Shows whether a command has changed a data directory."""


def files_in(directory):
    """Return the change time and the content of each path, so that any write shows."""
    paths = [directory, *directory.rglob("*")]
    return {path: (path.stat().st_ctime_ns, path.is_file() and path.read_bytes()) for path in paths}
