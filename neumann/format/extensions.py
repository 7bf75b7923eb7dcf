"""Optional additions to the RPC requests of earlier releases. No I/O.

A node announces the extensions that it supports in its response to `hello`. A client appends extensions to
the other params as a map (`as_params`), and the node separates them again (`split`). The connection decides
which of them to send (`for_node`), because a request that is repeated after a failover may reach a node of
another release.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, TypedDict, cast

from neumann.errors import BadInput, RefusedByState

ONE_OF: Final = "one_of"
"""For `find`, `count` and `view.find`: the prefixes whose rows are merged (one_of.py)."""
ORDER_TYPES: Final = "order_types"
"""For `find` and `view.find`: where the `order_by` field begins in a position. The node reports its types."""
TABLE_MODELS: Final = "table_models"
"""For `query`: the fields of the tables that exist even without a row."""
QUERY_WARNINGS: Final = "query_warnings"
"""For `query`: the fields of each table that have a default. The result gets a fourth item, the warnings."""
SUPPORTED = (ONE_OF, ORDER_TYPES, TABLE_MODELS, QUERY_WARNINGS)


class Extensions(TypedDict, total=False):
    """The value of each extension that a client sends."""

    one_of: Collection[bytes]
    order_types: int
    table_models: dict[str, list[str]]
    query_warnings: dict[str, list[str]]


class _Extensions(dict[str, object]):
    """Marks the map of extensions, so that `for_node` can tell it from an ordinary param."""


def as_params(extensions: Extensions) -> tuple[object, ...]:
    """Return what to append to the params of a request."""
    return (_Extensions(extensions),) if extensions else ()


def for_node(params: Sequence[Any], announced: Collection[str]) -> Sequence[Any]:
    """Leave out the extensions that a node has not announced. Refuse if that would select other rows."""
    if not params or type(params[-1]) is not _Extensions:
        return params

    *ordinary, extensions = params
    if ONE_OF in extensions and ONE_OF not in announced:
        raise RefusedByState(
            "the node runs a release without one_of",
            remedy="upgrade every node to a release after 0.6.0, or make one call for each value",
            detail={"reason": "node_too_old"},
        )

    supported = {name: value for name, value in extensions.items() if name in announced}
    return (*ordinary, *as_params(cast(Extensions, supported)))


def split(params: Sequence[Any], accepted: Collection[str]) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the ordinary params and the extensions that a client has sent, or raise BadInput."""
    if not params or not isinstance(params[-1], dict):
        return params, {}
    for name in params[-1]:
        if name not in accepted:
            raise BadInput(f"unknown extension {name!r:.80}", remedy=f"use {' or '.join(accepted)}")
    return params[:-1], params[-1]
