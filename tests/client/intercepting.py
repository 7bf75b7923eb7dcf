"""Lets a test observe, delay or replace the calls that a store makes to its transport."""

import threading
from functools import partial

from neumann.client.locks.turns import Turns


def intercept(db, name, replacement):
    """Call `replacement(real, *arguments)` in place of `name`, where `real` performs the original call.

    `name` is a method of the store's transport, or else an RPC method of the node.
    """
    transport = db.transport
    if hasattr(transport, name):
        setattr(transport, name, partial(replacement, getattr(transport, name)))
        return

    send = transport.request

    def request(method, params, wait_s=0.0):
        def real(*params):
            return send(method, params, wait_s)

        return replacement(real, *params) if method == name else real(*params)

    transport.request = request


def notice_lock_waiter(monkeypatch):
    """Return an event that is set once a waiter of any store in this process has its place in a line."""
    is_waiting = threading.Event()
    request = Turns._request

    def note_and_request(turns, wait_s):
        if turns._place is not None:
            is_waiting.set()
        return request(turns, wait_s)

    monkeypatch.setattr(Turns, "_request", note_and_request)
    return is_waiting
