"""A command that only calls a node's HTTP port loads none of the code that works on files.

Such a command spends most of its time on imports.
"""

import json
import shlex
import sys

import pytest

from tests.support.cluster import must

pytestmark = pytest.mark.integration

UNNEEDED = {
    "asyncio",
    "neumann.backends.router",
    "neumann.backup.files",
    "neumann.backup.restore",
    "neumann.client",
    "neumann.node",
    "neumann.offline.tools.import_rows",
    "neumann.storage",
}
ACCEPTED = (
    *("status", "cluster-status", "cluster-info", "member-list", "reload", "stats"),
    *("put t k 1", "get t k", "scan t", "tables", "query 'SELECT * FROM t'", "export t"),
    *("delete t k", "delete-all t --yes", "compact", "pause-writes", "resume-writes"),
    *("jobs", "jobs mail", "jobs mail --failed"),
    *("snapshot", "snapshot-list", "restore-point here", "archive-flush"),
)
REFUSED = (
    *("member-add n/2=nowhere", "member-promote n2", "member-remove n2", "leader-transfer --to n2"),
    *("backup", "archive-stop --reason none --yes"),
)
"""The test's node refuses these: it is alone, and has an archive_command instead of `protect`."""

# One process runs all commands, so a module is listed only for the first command that loads it.
RUN_COMMANDS = """
import contextlib, io, json, sys
from neumann.cli.admin import main

connections, results = [], {}
sys.addaudithook(lambda event, _: event == "socket.connect" and connections.append(event))

for line, words in json.loads(sys.argv[1]).items():
    connections.clear()
    before = set(sys.modules)
    sys.argv[1:] = words
    with contextlib.redirect_stdout(io.StringIO()):
        try:
            main()
        except SystemExit as ended:
            loaded = list(sys.modules.keys() - before)
            results[line] = {"code": ended.code, "connections": len(connections), "loaded": loaded}
print(json.dumps(results))
"""


def test_a_command_that_only_calls_a_node_loads_neither_the_store_nor_the_client(server):
    """Bug: `query` and `export` imported the restore engine, which more than doubled their CPU time."""
    commands = {line: [*shlex.split(line), "--admin", server.admin_url] for line in (*ACCEPTED, *REFUSED)}

    results = json.loads(must([sys.executable, "-c", RUN_COMMANDS, json.dumps(commands)]))

    assert [line for line in commands if not results[line]["connections"]] == []
    assert [line for line in ACCEPTED if results[line]["code"]] == []
    unneeded = {line: UNNEEDED.intersection(results[line]["loaded"]) for line in commands}
    assert {line: modules for line, modules in unneeded.items() if modules} == {}
    assert [line for line in commands if "msgspec" in results[line]["loaded"]] == ["export t"]
