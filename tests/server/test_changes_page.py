"""The console's page for changes, in a real browser. Its commands are run as they are copied."""

from __future__ import annotations

import os
import re
import time

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.offline.changes.helper_jobs import save_progress
from tests.server.browser import Browser
from tests.support.cluster import BIN, Cluster, must
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration

ENTER = "\ue007"


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """A protected embedded store, and the URL of the page."""
    root, address = tmp_path_factory.mktemp("store"), f"127.0.0.1:{free_ports(1)[0]}"
    with neumann.sync.open(root / "it's data", admin_listen=address, protect=root / "repo") as db:
        yield db, f"http://{address}/#changes"


def put_all(db, table: str, rows: dict[str, object]) -> None:
    db.batch([neumann.Put(table, key, value) for key, value in rows.items()])


def text(browser: Browser, element_id: str) -> str:
    return browser.wait(f"document.getElementById('{element_id}').innerText")


def open_page(browser: Browser, url: str) -> None:
    browser.open("about:blank")
    browser.resize(1200, 900)
    browser.open(url)


def show_table(browser: Browser, url: str, table: str) -> None:
    open_page(browser, url)
    browser.wait("document.getElementById('changes-table').checkVisibility()")
    browser.type("#changes-table", table + ENTER)


def choose(browser: Browser, column: str, start: str) -> None:
    """Click a writer or a table in the list of writers."""
    is_wanted = f"row => row.querySelector('.{column}').innerText.startsWith({start!r})"
    number = browser.wait(f"[...writers.rows].findIndex({is_wanted}) + 1")
    browser.click(f"#writers tr:nth-child({number}) .{column} button")


def select_group(browser: Browser, kind: str, field: str = "") -> None:
    browser.wait("groups.checkVisibility()")
    titles = browser.run("return [...groups.rows].map(row => row.cells[0].firstChild.textContent)")
    [number] = [n for n, title in enumerate(titles, 1) if title.startswith(kind) and field in title]
    browser.click(f"#groups tr:nth-child({number}) button")


def run_copied_command(browser: Browser, directory) -> None:
    browser.click("#revert .copy")
    browser.wait("document.querySelector('#revert .copy').innerText == 'Copied'")
    environ = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}"}
    must(["bash", "-c", f"cd {directory} && {browser.clipboard()} --confirm"], environ)


def test_the_page_opens_on_the_writers_and_undoes_one(browser, store, tmp_path):
    db, url = store
    for table in ("people", "pets"):
        put_all(db, table, {"lost": 1, "left": 2})
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="<b>$(touch a)") as culprit:
        culprit.delete("people", "lost")
        db.delete("people", "left")
        culprit.delete("pets", "lost")
    db.wait_protected()
    open_page(browser, url)
    choose(browser, "writer", "<b>$(touch a) (run ")
    browser.wait("groups.rows.length == 2")
    run_copied_command(browser, tmp_path)
    assert [row.key for table in ("people", "pets") for row in db.scan(table)] == ["lost", "left", "lost"]
    assert not (tmp_path / "a").exists()
    db.wait_protected()
    browser.click("#all-writers")
    assert re.search(r"revert( \(run |, \d+ runs)", text(browser, "writers"))  # Other tests revert too.
    browser.resize(360, 640)
    browser.wait("document.documentElement.scrollWidth <= 360")


def test_a_group_gives_the_command_that_repairs_one_field(browser, store, tmp_path):
    db, url = store
    keys = [f"{number:02}" for number in range(12)]
    for value in ({"total": 70, "paid": False}, {"total": 0, "paid": False}, {"total": 0, "paid": True}):
        put_all(db, "orders", dict.fromkeys(keys, value))
    db.wait_protected()
    show_table(browser, url, "orders")
    select_group(browser, "updated", "total")
    changed = browser.run("return [...samples.rows].map(row => row.cells[1].innerText.split(/\\s+/, 4))")
    assert changed
    assert all(words == ["total:", "70", "→", "0"] for words in changed)
    assert browser.run("return document.querySelectorAll('#chart .band').length") == 1
    browser.resize(360, 640)
    browser.wait("document.documentElement.scrollWidth <= 360")
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan("orders")] == [{"total": 70, "paid": True}] * len(keys)


def test_the_command_of_a_group_spares_other_groups_with_the_same_field(browser, store, tmp_path):
    db, url = store
    keys = [f"{number:02}" for number in range(12)]
    put_all(db, "prices", {key: {"price": 1, "sale": False} for key in [*keys, "good"]})
    put_all(db, "prices", {key: {"price": 100 + int(key), "sale": False} for key in keys[:6]})
    db.put("prices", "good", {"price": 2, "sale": True})
    put_all(db, "prices", {key: {"price": 100 + int(key), "sale": False} for key in keys[6:]})
    db.wait_protected()
    show_table(browser, url, "prices")
    browser.wait("groups.checkVisibility()")
    titles = browser.run("return [...groups.rows].map(row => row.cells[0].firstChild.textContent)")
    browser.click(f"#groups tr:nth-child({titles.index('updated price') + 1}) button")
    run_copied_command(browser, tmp_path)
    assert (db.get("prices", "00").value["price"], db.get("prices", "good").value["price"]) == (1, 2)


@pytest.mark.parametrize("place", ["selection-fields", "samples"])
def test_a_click_on_a_field_leads_to_the_command_that_keeps_good_edits(browser, store, tmp_path, place):
    db, url = store
    table, role = f"users-{place}", "<b>role"
    put_all(db, table, {key: {role: "editor", "phone": "old"} for key in "abcd"})
    put_all(db, table, {key: {role: "owner" if key == "b" else None, "phone": key} for key in "abcd"})
    db.wait_protected()
    show_table(browser, url, table)
    select_group(browser, "updated")
    browser.click(f"#{place} button.field")
    browser.wait("groups.checkVisibility() && groups.innerText.includes('became')")
    assert browser.run("return [...groups.rows].map(row => row.cells[1].innerText)") == ["3", "4"]
    select_group(browser, "became null")
    assert role in text(browser, "samples")
    assert "phone" not in text(browser, "samples")
    assert not browser.run("return document.querySelector('#changes-view b')")
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan(table)] == [
        {role: "owner" if key == "b" else "editor", "phone": key} for key in "abcd"
    ]
    browser.drag("#chart", 0.999, 0.3)
    browser.wait("samples.rows.length == 4")
    assert "--field" in text(browser, "revert-command")
    browser.resize(360, 640)
    browser.wait("document.documentElement.scrollWidth <= 360")


def test_a_range_gives_the_command_that_brings_back_an_emptied_table(browser, store, tmp_path):
    db, url = store
    put_all(db, "customers", {"ann": 1, "bob": 2})
    time.sleep(0.05)  # so that the deletes get a bar of their own
    db.delete_all("customers")
    db.wait_protected()
    show_table(browser, url, "customers")
    whole = text(browser, "changes-total")
    browser.drag("#chart", 0.999, 0.7)
    browser.wait("samples.rows.length == 2")
    assert browser.run("return [...samples.querySelectorAll('del')].map(old => old.innerText)") == ["1", "2"]
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan("customers")] == [1, 2]
    browser.click("#zoom-in")
    assert browser.run("return groups.rows.length") == 1
    browser.click("#zoom-out")
    assert text(browser, "changes-total") == whole


def test_stored_text_stays_text_in_the_page_and_in_the_shell(browser, store, tmp_path):
    db, url = store
    table = "-<i>$(touch a)'\\ --data-dir !\n\x1b\u202e7"
    field = "<b>`touch b`'"
    markup = "<img src=x onerror='document.title = 1'> $HOME; touch c"
    for value in ("good", markup):
        put_all(db, table, {f"<u>{number}": {field: value} for number in range(3)})
    db.wait_protected()
    open_page(browser, url)
    choose(browser, "table", "-<i>")
    select_group(browser, "updated")
    assert all(part in text(browser, "samples") for part in ("<u>0", field, markup))
    assert not browser.run("return document.querySelector('#changes-view :is(img, b, u, i:not(.swatch))')")
    assert text(browser, "revert-command").isprintable()
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan(table)] == [{field: "good"}] * 3
    assert not {"a", "b", "c"} & {path.name for path in tmp_path.iterdir()}


def test_a_mistyped_table_and_an_invalid_bound(browser, store):
    db, url = store
    db.put("invoices", "1", 1)
    db.wait_protected()
    show_table(browser, url, "invoicse")
    assert "invoices" in text(browser, "changes-notes")
    assert not browser.run("return chart.checkVisibility()")
    browser.type("#changes-range", "B")
    browser.type("#changes-since", "no-such-point" + ENTER)
    browser.wait("document.querySelector('#changes-note.trouble')?.innerText.includes('no-such-point')")
    assert not browser.run("return document.getElementById('changes-total').innerText")


def test_it_needs_the_role_backup_and_a_repository(browser, tmp_path):
    tokens = tmp_path / "tokens"
    by_role = {
        role: must([BIN / "neumann-admin", "token-create", role, role, "--tokens-file", tokens]).split()[1]
        for role in ("write", "backup")
    }
    with Cluster(tmp_path, ["n1"], {"security": {"tokens_file": str(tokens)}}) as guarded:
        guarded.start("--bootstrap")
        url = f"{guarded['n1'].admin_url}/#changes"
        browser.open(url)
        for role, named in (("write", "role"), ("backup", "[backup] protect")):
            browser.run("sessionStorage.setItem('neumann-token', arguments[0])", by_role[role])
            show_table(browser, url, "orders")
            assert named in browser.wait("document.querySelector('#changes-note.trouble')?.innerText")


@pytest.mark.parametrize("leaving", ["#changes-note button", "a[href='#data']"])
def test_cancelling_or_leaving_ends_the_work(browser, tmp_path, monkeypatch, leaving):
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    monkeypatch.setenv("NEUMANN_SSH", "sh -c 'cat >/dev/null; exit' --")  # it never responds
    with Cluster(tmp_path, ["n1"], {"backup": {"repo": "slow:/backups"}}) as slow:
        slow.start("--bootstrap")
        open_page(browser, f"{slow['n1'].admin_url}/#changes")
        of_writers = browser.until(lambda: set(scratch.glob("neumann-*")))
        browser.type("#changes-table", "orders" + ENTER)
        [of_table] = browser.until(lambda: set(scratch.glob("neumann-*")) - of_writers)
        # The helper waits for its repository, so the test reports progress in its place.
        save_progress(RealDisk(), f"{of_table}/progress", "replaying the log", 1, 4, 60.0)
        browser.until(lambda: "25%, 3 min" in text(browser, "changes-note"))
        browser.type(leaving, ENTER)  # A click could miss, because a new status moves the page.
        browser.until(lambda: not list(scratch.iterdir()))
