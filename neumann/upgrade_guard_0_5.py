"""Refuses to load this release's code into a running earlier release whose files an upgrade has replaced.

The modules that an earlier release loads at first use import this one first. Otherwise a backup or a restore
could run on a mix of two releases. The backends do not import it: a new leader needs them to upload its log.

Each release must rename this module. A running process has already imported the guard of its own release, so
importing that name again would check nothing.
"""

from neumann import __version__

if __version__ in ("0.3.0", "0.4.0"):
    # Their node processes survive only this class of error, and report `name` as not installed.
    raise ModuleNotFoundError(
        f"neumann was upgraded while this process was running {__version__}; restart the process",
        name=f"neumann {__version__} (upgraded; restart the application)",
    )
