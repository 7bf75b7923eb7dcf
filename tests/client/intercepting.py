"""Observes or delays the calls that a store makes of its transport."""

from functools import partial


def intercept(db, name, replacement):
    """`name` is a method of the transport, or one of the node. `replacement` gets it, and its arguments."""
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
