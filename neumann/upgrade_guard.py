"""Refuses to load this release's code into a running 0.3.0 whose files an upgrade has replaced.

The modules that 0.3.0 loads at first use import this one first. Otherwise a backup or a restore could run on
a mix of two releases. The backends do not import it: a new leader of 0.3.0 needs them to upload its log.
"""

from neumann import __version__

if __version__ == "0.3.0":
    # A node process of 0.3.0 survives only this class of error, and reports `name` as not installed.
    raise ModuleNotFoundError(
        "neumann was upgraded while this process was running 0.3.0; restart the process",
        name="neumann 0.3.0 (upgraded; restart the application)",
    )
