"""Refuses to load this release's code into a running 0.4.0 or 0.5.0 whose files an upgrade has replaced.

Those releases lack release_check.py. So each module that they load at first use, and that still has the same
path, imports this one first. The backends and their imports do not, because a new leader needs them to upload
its log.

Delete this module once an upgrade in place from 0.5.0 is no longer supported.
"""

from neumann import __version__

if __version__ in ("0.3.0", "0.4.0", "0.5.0"):
    # Their node processes survive only this class of error, and report `name` as not installed.
    raise ModuleNotFoundError(
        f"neumann was upgraded while this process was running {__version__}; restart the process",
        name=f"neumann {__version__} (upgraded; restart the application)",
    )
