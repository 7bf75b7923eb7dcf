"""Lets a test observe, delay or replace the calls that a store makes to its transport."""

from functools import partial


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
