"""The identity of this process, by which an object notices that it was inherited through a fork."""

from os import getpid as process_id

__all__ = ["process_id"]
