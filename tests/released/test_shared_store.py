"""A shared store serves a process of the last release, in its own environment, and a process of this one.

Each starts node processes with its own interpreter and packages, and a node process starts its helpers so.
"""

import os
import signal
import sys
from pathlib import Path

import pytest

import neumann.sync
from tests.released.stores import rows
from tests.support.apps import App, node_pid
from tests.support.polling import wait_until
from tests.support.releases import LAST, install_last
from tests.support.repositories import created

pytestmark = [pytest.mark.release("upgrades"), pytest.mark.timeout(600)]

MODEL = """
import dataclasses, decimal
Order = dataclasses.make_dataclass("Order", [("total", decimal.Decimal)])
"""


@pytest.fixture(params=["old first", "new first"])
def pythons(request):
    """The two interpreters, in the order in which their applications start."""
    old_and_new = [install_last().python, sys.executable]
    return old_and_new if request.param == "old first" else old_and_new[::-1]


def open_app(python, data, **settings):
    # With -I, the last release does not find this tree in the working directory.
    return App(data, before=MODEL, python=(python, "-I"), **settings)


def runs_node(python, data):
    interpreter, *_ = Path(f"/proc/{node_pid(data)}/cmdline").read_text().split("\0")
    return interpreter == python


def write_and_read(apps, key):
    """Write a row in each application, and assert that the others see it, also through their row caches."""
    for number, writer in enumerate(apps):
        total = f"{number}.50"
        writer(f"db.table('orders', Order).put({key!r}, Order(decimal.Decimal({total!r})))")
        for reader in apps:
            assert reader(f"str(db.table('orders', Order).get({key!r}).value.total)") == total
            assert reader(f"db.query('SELECT total FROM orders WHERE key = ?', [{key!r}]).rows") == [[total]]


def test_two_applications_share_a_protected_store(tmp_path, pythons):
    data, repository = tmp_path / "data", created(tmp_path / "repository")
    first_python, second_python = pythons

    with open_app(first_python, data, protect=repository).opened() as first:
        write_and_read([first], "alone")
        assert runs_node(first_python, data)

        # The later application replaces the node process, whose helper takes a backup for either.
        with open_app(second_python, data, protect=repository).opened() as second:
            both = first, second
            assert {app("neumann.__version__") for app in both} == {LAST, neumann.__version__}
            wait_until(lambda: runs_node(second_python, data), "the later application's node runs")
            write_and_read(both, "together")
            for app in both:
                app("db.backup() and None")

            os.kill(node_pid(data), signal.SIGKILL)
            write_and_read(both, "after a crash")
            second("db.close()")

        # The remaining application starts a node process of its own release again.
        os.kill(node_pid(data), signal.SIGKILL)
        write_and_read([first], "alone again")
        assert runs_node(first_python, data)
        first("db.close()")

    assert neumann.Repository(repository).verify("restore").ok
    with neumann.Repository(repository).open_at("latest") as past:
        assert set(rows(past, "orders")) == {"alone", "together", "after a crash", "alone again"}


def test_flushed_rows_are_current_whichever_release_runs_the_node(tmp_path, pythons):
    """This release reads the table files only if the node process is of this release too."""
    keys = [str(number) for number in range(300)]  # So many misses make an application ask for the files.
    first_python, second_python = pythons

    with (
        open_app(first_python, tmp_path, shared=True).opened() as first,
        open_app(second_python, tmp_path, shared=True).opened() as second,
    ):
        wait_until(lambda: runs_node(second_python, tmp_path), "the later application's node runs")
        for value, writer in enumerate((first, second, first)):
            writer(f"db.batch([neumann.Put('t', key, {value}) for key in {keys}])")
            if writer is first:
                writer("db.snapshot() and None")
            for reader in (first, second):
                assert reader(f"[db.get('t', key).value for key in {keys}]") == [value] * len(keys)

        first("db.close()")
        second("db.close()")


def test_a_script_uses_the_node_of_the_other_release(tmp_path, pythons):
    application_python, script_python = pythons

    with open_app(application_python, tmp_path, shared=True).opened() as application:
        pid = node_pid(tmp_path)
        with open_app(script_python, tmp_path).opened() as script:
            write_and_read([application, script], "together")
            script("db.close()")

        assert node_pid(tmp_path) == pid
        application("db.close()")
