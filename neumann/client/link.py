"""The former location of `Link`, for tools that count the requests of several releases."""

from neumann.client.rpc.link import Link

__all__ = ["Link"]
