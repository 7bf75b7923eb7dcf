"""Every client names its sessions in the log, so that a history shows which program wrote each change.

A change's `writer`, such as "job.py:8312", identifies one *run*: one opening of the store in one process. Its
first part is the program's name, or the `writer` option. `protect` archives the log that `Repository.history`
reads.
"""

import asyncio
import shutil
import subprocess
import sys

import pytest

import neumann
import neumann.sync
from neumann.cli.rows.node_rows import NodeRows
from neumann.errors import BadInput
from neumann.format import command, validation
from neumann.format.naming import ProgramRun, encode_naming, name_like, read_naming
from tests.cli.breakpoints import admin_held_at
from tests.client.rpc.eviction import evict_sessions
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration

_PRINT_NAME = "from neumann.env.identity import program_name; print(program_name())"


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        pytest.param(["shop/job.py"], "job.py", id="file"),
        pytest.param(["-m", "shop.job"], "shop.job", id="module"),
        pytest.param(["-m", "shop"], "shop", id="package"),
        pytest.param(["shop"], "shop", id="directory"),
        pytest.param(["-c", _PRINT_NAME], "python", id="command"),
        pytest.param(
            ["-c", f"import sys; del sys.argv[0]; {_PRINT_NAME}"], "python", id="command without argv"
        ),
        pytest.param(["-"], "python", id="standard input"),
        pytest.param(["at_exit.py"], "at_exit.py", id="during exit"),
        pytest.param(["-m", "importing"], "importing", id="during the import of a package"),
    ],
)
def test_the_name_is_that_of_the_file_or_module(tmp_path, arguments, name):
    (tmp_path / "shop").mkdir()
    for file in ("job.py", "__main__.py"):
        (tmp_path / "shop" / file).write_text(f"import sys; del sys.argv[0]; {_PRINT_NAME}")
    (tmp_path / "at_exit.py").write_text("import atexit; atexit.register(__import__, 'shop.job')")
    (tmp_path / "importing").mkdir()
    (tmp_path / "importing" / "__init__.py").write_text(f"{_PRINT_NAME}; raise SystemExit")

    command_line = [sys.executable, *arguments, "--password=secret"]
    output = subprocess.check_output(command_line, cwd=tmp_path, input=_PRINT_NAME, text=True)

    assert output.strip() == name


@pytest.mark.parametrize(
    "file",
    ["a:b.py", "unnamed", "two words\n", "\udcff.py", "\U0001f600" * 300],
    ids=["colon", "reserved", "whitespace", "not UTF-8", "too long"],
)
def test_any_file_has_a_name_that_a_node_accepts(file):
    writer = ProgramRun(name_like(file), 5)

    accepted = validation.check(encode_naming(7, writer), command.Limits())

    assert read_naming(accepted) == (7, writer)


@pytest.mark.parametrize("name", ["", "a:1", "unnamed", "a\n", "x" * 101, 7])
def test_an_invalid_name_is_refused_before_anything_is_created(tmp_path, name):
    with pytest.raises(BadInput):
        neumann.sync.open(tmp_path / "data", writer=name)
    with pytest.raises(BadInput):
        neumann.sync.connect("127.0.0.1:7878", writer=name)
    assert not list(tmp_path.iterdir())


def test_a_low_limit_on_keys_does_not_stop_the_writes(tmp_path):
    with neumann.sync.open(tmp_path / "data", shared=True, key_bytes_max=16, writer="x" * 20) as db:
        assert db.put("t", "k", 1) == db.get("t", "k").revision


_JOB = """
import os, time, neumann.sync

db = neumann.sync.open("data", protect="repo", timeout_s=60)
db.put("t", "small", 1)
db.put("t", "large", bytes(300_000))  # It goes through the event loop, which has another session.
if not os.fork():
    db.put("t", "child", 1)
    os._exit(0)
os.wait()
db.put("t", "parent", 1)
db.close()
with db:
    db.put("t", "reopened", 1, expires_in=0.01)
    while db.get("t", "reopened"):
        time.sleep(0.01)
"""


def test_a_run_is_one_opening_in_one_process(tmp_path):
    (tmp_path / "job.py").write_text(_JOB)
    with neumann.sync.open(
        tmp_path / "data", protect=created(tmp_path / "repo"), writer="reader", timeout_s=60
    ) as db:
        lock_of_node_process = (tmp_path / "data" / "lock").read_bytes()
        subprocess.run([sys.executable, "job.py"], cwd=tmp_path, check=True)
        assert (tmp_path / "data" / "lock").read_bytes() == lock_of_node_process, (
            "another writer name must not restart the node"
        )
        db.wait_protected()

    changes = neumann.Repository(tmp_path / "repo").history("t")
    small, large, child, parent, reopened, expired = (change.writer for change in changes)
    assert small == large == parent
    assert len({parent, child, reopened}) == 3
    assert all(writer.startswith("job.py:") for writer in (parent, child, reopened))
    assert expired is None


async def test_a_restore_starts_another_run_and_a_program_is_selected_across_it(tmp_path):
    db = neumann.open(
        tmp_path / "data", protect=created(tmp_path / "repo"), restore_if_missing=True, writer="job"
    )
    # Each opening after the first restores the deleted data directory from the repository.
    for key in "ab":
        async with db:
            await db.put("t", key, 1)
        shutil.rmtree(tmp_path / "data")

    repo = neumann.Repository(tmp_path / "repo")
    changes = list(repo.history(writer="job"))
    assert [change.key for change in changes] == ["a", "b"]
    assert all(list(repo.history(writer=change.writer)) == [change] for change in changes)


def test_an_import_is_one_run_even_if_its_session_expires(tmp_path):
    rows = tmp_path / "rows.csv"
    rows.write_text("key,n\n" + "".join(f"{number},1\n" for number in range(60)))
    arguments = ["import", rows, "--table=t", "--batch=1", "--overwrite", "--data-dir", tmp_path / "data"]
    address = f"127.0.0.1:{free_ports(1)[0]}"

    # The import pauses before its second write, and continues when its standard input is closed.
    with (
        neumann.sync.open(
            tmp_path / "data", protect=created(tmp_path / "repo"), listen=address, timeout_s=60
        ) as db,
        admin_held_at(NodeRows.write, arguments, call=2) as importing,
    ):
        wait_until(lambda: db.get("t", "0"), "the import has begun")
        asyncio.run(evict_sessions(address))
        importing.stdin.close()
        assert importing.wait() == 0

    changes = list(neumann.Repository(tmp_path / "repo").history(writer="import"))
    assert len(changes) == 60
    assert len({change.writer for change in changes}) == 1
