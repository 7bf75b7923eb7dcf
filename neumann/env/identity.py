"""The identity of this process: its program, and the ids by which an object notices a fork or a thread."""

import sys
from os import getpid as process_id
from pathlib import PurePath
from threading import get_ident as thread_id

__all__ = ["process_id", "program_name", "thread_id"]


def program_name() -> str:
    """Return the name of the main module or file. Arguments are left out, because they may hold secrets."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    if spec is not None and spec.name != "__main__":
        return str(spec.name).removesuffix(".__main__")
    path = PurePath(getattr(main, "__file__", None) or next(iter(sys.argv), ""))
    name = path.parent.name if path.name == "__main__.py" else path.name  # a directory or a zip file
    return "python" if name in ("", "-", "-c", "-m", "<stdin>") else name
