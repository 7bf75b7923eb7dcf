"""A lock between the event loop and the I/O threads, for the few values that both change."""

from threading import Lock as Mutex
from threading import RLock as ReentrantMutex

__all__ = ["Mutex", "ReentrantMutex"]
