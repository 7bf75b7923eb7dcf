"""A running node serves MessagePack-RPC and HTTP.

running.py    starts and stops a node with its servers

access.py     authentication and roles on both ports
audit.py      the log of admin operations and denied requests

These files serve MessagePack-RPC:

rpc.py        connections of clients and peers
gathered.py   the single writes of many connections, as one run

These serve HTTP:

admin.py      the HTTP server itself, and /health
operations.py  /admin: a route for each operation of node/admin.py
snapshots.py  the files of published snapshots
kv.py         /kv: rows
query.py      /query: SQL
metrics.py    /metrics
reload.py     POST /admin/reload and SIGHUP: a changed configuration
routes.py     how a route declares its inputs and response
openapi.py    /openapi.json, made from these declarations
dispatch.py   what happens to each HTTP request: counted, checked, answered
quick.py      plain requests, read and answered without aiohttp
general.py    all others
request.py    what a handler gets
http.py       responses, errors and counters
connections.py  which HTTP connection ends for a new one
"""
