"""POST /query: runs one SQL statement over all tables at one log index (storage/query/), on any node.

    {"sql": "SELECT name FROM cities WHERE population > ?", "params": [1000000]}
    -> {"columns": ["name"], "rows": [["Berlin"]], "index": 17}

`params` is a list for `?` or an object for `:name`. `stale`, `rows_max` and `timeout_s` are optional keys.
The response has "warnings", a list of texts, if the column key hides a field of that name. Its header
X-Neumann-Version has the release of the node. format/values.py describes cells that JSON does not have.
"""

import json

from neumann import __version__
from neumann.errors import BadInput
from neumann.format import values
from neumann.node.admin.inputs import Flag, Input, Inputs, Integer, Schema, Text, timeout
from neumann.node.node import Node
from neumann.server import bodies
from neumann.server.http import Response
from neumann.server.request import Request, while_connected
from neumann.server.routes import route
from neumann.storage.query.result import QueryResult, warnings_of

_TIMEOUT = timeout(None)  # The default is limits.query_timeout_s.


class _Params(Input):
    """The values for `?` or `:name`."""

    def schema(self) -> Schema:
        return {"anyOf": [{"type": "array", "items": {}}, {"type": "object", "additionalProperties": True}]}

    def check(self, value: object) -> list[object] | dict[str, object]:
        try:
            if isinstance(value, list):
                return [values.stored(item) for item in value]
            if isinstance(value, dict):
                return {name: values.stored(item) for name, item in value.items()}
        except RecursionError:
            raise BadInput("params are nested too deeply") from None
        raise BadInput("params must be a list, or an object of names")


class QueryRoutes:
    """Serves SQL queries. An I/O thread encodes results, because a large one would block the event loop."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._io_thread = node.env.io_thread("query-json")

    async def close(self) -> None:
        """Stop the I/O thread."""
        self._io_thread.close()

    @route(
        "POST",
        "/query",
        "read",
        query=[_TIMEOUT],
        body=[
            Text("sql", needed=True),
            _Params("params", takes_null=True),
            Flag("stale"),
            Integer("rows_max", takes_null=True),
            _TIMEOUT,
        ],
        returns=bodies.QUERY_RESULT,
    )
    async def post_query(self, request: Request, inputs: Inputs) -> Response:
        """Run one SQL statement over all tables."""
        work = self._node.query(
            inputs["sql"],
            [] if inputs["params"] is None else inputs["params"],
            stale=inputs["stale"],
            rows_max=inputs["rows_max"],
            timeout_s=inputs["timeout_s"] or self._node.config.limits.query_timeout_s,
        )
        result = await while_connected(request, work)

        text: str = await self._io_thread.run(lambda: _result_json(result))
        headers = {"X-Neumann-Index": str(result.index), "X-Neumann-Version": __version__}
        return Response(text.encode(), "application/json; charset=utf-8", headers=headers)


def _result_json(result: QueryResult) -> str:
    rows = ", ".join(json.dumps(values.plain(list(row)), ensure_ascii=False) for row in result.rows)
    columns = json.dumps(result.columns, ensure_ascii=False)
    warnings = f', "warnings": {json.dumps(warnings_of(result))}' if warnings_of(result) else ""
    return f'{{"columns": {columns}, "rows": [{rows}], "index": {result.index}{warnings}}}\n'
