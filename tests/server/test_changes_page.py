"""The web console's page of changes, in a real browser.

The page lists who wrote to which table, and sorts a table's changes into *groups*, such as "updated total".
For a selected group or time range, it shows a command that reverts those changes. The tests copy that
command, run it in a shell, and check the rows.

The page reads the WAL archive, so a test that writes waits for it with `db.wait_protected()`. In the
JavaScript snippets, a bare name such as `groups` or `samples` is the element with that id.
"""

import os
import re
import shlex
import time

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.offline.changes.helper_jobs import save_progress
from tests.server.browser import ENTER, Browser
from tests.support.cluster import BIN, Cluster, must
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration

PHONE_WIDTH = 360


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """An embedded store with a WAL archive, and the URL of the page. Its path needs quoting in a shell."""
    root, address = tmp_path_factory.mktemp("store"), f"127.0.0.1:{free_ports(1)[0]}"
    with neumann.sync.open(root / "it's data", admin_listen=address, protect=created(root / "repo")) as db:
        yield db, f"http://{address}/#changes"


def put_all(db, table: str, rows: dict[str, object]) -> None:
    db.batch([neumann.Put(table, key, value) for key, value in rows.items()])


def wait_for_text(browser: Browser, element_id: str) -> str:
    """Wait until the element has text, and return that."""
    return browser.wait(f"document.getElementById('{element_id}').innerText")


def open_page(browser: Browser, url: str) -> None:
    """Load the page afresh, in a window of desktop size."""
    browser.open("about:blank")
    browser.resize(1200, 900)
    browser.open(url)


def show_table(browser: Browser, url: str, table: str) -> None:
    """Open the page, and request the changes of one table."""
    open_page(browser, url)
    browser.wait("document.getElementById('changes-table').checkVisibility()")
    browser.type("#changes-table", table + ENTER)


def choose(browser: Browser, column: str, start: str) -> None:
    """In the list of writers, click the "writer" or "table" whose name begins with `start`."""
    is_wanted = f"row => row.querySelector('.{column}').innerText.startsWith({start!r})"
    number = browser.wait(f"[...writers.rows].findIndex({is_wanted}) + 1")
    browser.click(f"#writers tr:nth-child({number}) .{column} button")


def select_group(browser: Browser, kind: str, field: str = "") -> None:
    """Click the only group whose title begins with `kind` and contains `field`."""
    browser.wait("groups.checkVisibility()")
    titles = browser.run("return [...groups.rows].map(row => row.cells[0].firstChild.textContent)")
    [number] = [n for n, title in enumerate(titles, 1) if title.startswith(kind) and field in title]
    browser.click(f"#groups tr:nth-child({number}) button")


def run_copied_command(browser: Browser, directory) -> None:
    """Copy the revert command with the page's button, and run it with --confirm in `directory`."""
    browser.click("#revert .copy")
    browser.wait("document.querySelector('#revert .copy').innerText == 'Copied'")
    environ = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}"}
    must(["bash", "-c", f"cd {directory} && {browser.clipboard()} --confirm"], environ)


def assert_fits_a_phone(browser: Browser) -> None:
    browser.resize(PHONE_WIDTH, 640)
    browser.wait(f"document.documentElement.scrollWidth <= {PHONE_WIDTH}")


@pytest.mark.release("procedures")
def test_the_page_opens_on_the_writers_and_undoes_one(browser, store, tmp_path):
    db, url = store
    # The culprit, whose name is both HTML and shell code, deletes "lost". Another writer deletes "left".
    for table in ("people", "pets"):
        put_all(db, table, {"lost": 1, "left": 2})
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="<b>$(touch a)") as culprit:
        culprit.delete("people", "lost")
        db.delete("people", "left")
        culprit.delete("pets", "lost")
    db.wait_protected()

    # The command for that writer restores only its deletes.
    open_page(browser, url)
    choose(browser, "writer", "<b>$(touch a) (run ")
    browser.wait("groups.rows.length == 2")
    run_copied_command(browser, tmp_path)
    assert [row.key for table in ("people", "pets") for row in db.scan(table)] == ["lost", "left", "lost"]
    assert not (tmp_path / "a").exists(), "the shell must not run the writer's name"

    # The revert then appears as a writer of its own.
    db.wait_protected()
    browser.click("#all-writers")
    # Other tests revert too.
    assert re.search(r"revert( \(run |, \d+ runs)", wait_for_text(browser, "writers"))
    assert_fits_a_phone(browser)


@pytest.mark.release
def test_a_group_gives_the_command_that_repairs_one_field(browser, store, tmp_path):
    db, url = store
    # All totals are zeroed by mistake, and afterwards the orders are paid.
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
    assert_fits_a_phone(browser)

    # The command restores the totals, and keeps the later payments.
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan("orders")] == [{"total": 70, "paid": True}] * len(keys)


@pytest.mark.release
def test_the_command_of_a_group_spares_other_groups_with_the_same_field(browser, store, tmp_path):
    db, url = store
    # A correct update of "price" and "sale" comes between two wrong updates of "price" alone.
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

    assert db.get("prices", "00").value["price"] == 1
    assert db.get("prices", "good").value["price"] == 2


@pytest.mark.release
@pytest.mark.parametrize("clicked_in", ["selection-fields", "samples"])
def test_a_click_on_a_field_leads_to_the_command_that_keeps_good_edits(browser, store, tmp_path, clicked_in):
    db, url = store
    table = f"users-{clicked_in}"
    role = "<b>role"  # a field name that must not be rendered as HTML
    # One batch makes good edits (all phones, and b's role), and wipes the other three roles.
    put_all(db, table, {key: {role: "editor", "phone": "old"} for key in "abcd"})
    put_all(db, table, {key: {role: "owner" if key == "b" else None, "phone": key} for key in "abcd"})
    db.wait_protected()

    # Clicking the field regroups the changes by what happened to it.
    show_table(browser, url, table)
    select_group(browser, "updated")
    browser.click(f"#{clicked_in} button.field")
    browser.wait("groups.checkVisibility() && groups.innerText.includes('became')")
    assert browser.run("return [...groups.rows].map(row => row.cells[1].innerText)") == ["3", "4"]
    select_group(browser, "became null")
    assert role in wait_for_text(browser, "samples")
    assert "phone" not in wait_for_text(browser, "samples")
    assert not browser.run("return document.querySelector('#changes-view b')")

    # The command restores only the wiped roles.
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan(table)] == [
        {role: "owner" if key == "b" else "editor", "phone": key} for key in "abcd"
    ]

    # A time range that is dragged on the chart keeps the selected field.
    browser.drag("#chart", 0.999, 0.3)
    browser.wait("samples.rows.length == 4")
    assert "--field" in wait_for_text(browser, "revert-command")
    assert_fits_a_phone(browser)


@pytest.mark.release
def test_a_range_gives_the_command_that_brings_back_an_emptied_table(browser, store, tmp_path):
    db, url = store
    put_all(db, "customers", {"ann": 1, "bob": 2})
    time.sleep(0.05)  # so that the deletes get a bar of their own
    db.delete_all("customers")
    db.wait_protected()

    # Select the last 30 % of the chart, which has only the deletes.
    show_table(browser, url, "customers")
    total_of_whole_range = wait_for_text(browser, "changes-total")
    browser.drag("#chart", 0.999, 0.7)
    browser.wait("samples.rows.length == 2")
    assert browser.run("return [...samples.querySelectorAll('del')].map(old => old.innerText)") == ["1", "2"]
    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan("customers")] == [1, 2]

    # Zooming in shows only that range, and zooming out shows everything again.
    browser.click("#zoom-in")
    assert browser.run("return groups.rows.length") == 1
    browser.click("#zoom-out")
    assert wait_for_text(browser, "changes-total") == total_of_whole_range

    # Back returns to the zoomed range.
    browser.back()
    browser.wait("groups.checkVisibility() && groups.rows.length == 1")
    assert "deleted" in wait_for_text(browser, "groups")


@pytest.mark.release
def test_a_group_says_what_its_command_leaves(browser, store, tmp_path):
    """Bug: one run of a script had several equal groups, and each looked like all of it."""
    db, url = store
    keys = [f"{number:03}" for number in range(300)]
    # A change of rate divides the run: 200 rows in one batch, and then one row at a time.
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="zero.py") as script:
        put_all(script, "fees", {key: {"total": 1} for key in keys})
        put_all(script, "fees", {key: {"total": 0} for key in keys[:200]})
        for key in keys[200:]:
            script.put("fees", key, {"total": 0})
    db.wait_protected()

    show_table(browser, url, "fees")
    is_batch = "row => row.innerText.startsWith('updated') && row.cells[1].innerText == '200'"
    number = browser.wait(f"[...groups.rows].findIndex({is_batch}) + 1")
    browser.click(f"#groups tr:nth-child({number}) button")
    [announced] = re.findall(r"leaves (\d+)", wait_for_text(browser, "selection-warning"))
    run_copied_command(browser, tmp_path)

    assert sum(row.value["total"] == 0 for row in db.scan("fees")) == int(announced) == 100


@pytest.mark.release
def test_back_a_reload_and_a_link_keep_the_writer_and_the_group(browser, store):
    """Bug: Back left the console, and a reload showed the list of writers."""
    db, url = store
    key = neumann.key("ann", 1234567890123)
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="reprice.py") as script:
        script.put("offers", key, {"total": 1})
        script.put("offers", key, {"total": 0})
    db.wait_protected()

    # Select the writer. Its button disappears, and the focus stays in the tab.
    open_page(browser, url)
    choose(browser, "writer", "reprice.py (run ")
    command_of_writer = wait_for_text(browser, "revert-command")
    assert browser.run("return document.activeElement.id") == "changes-title"
    [label] = re.findall(r"reprice.py \(run \d+\)", wait_for_text(browser, "selection-title"))

    # A reload keeps a selected group.
    select_group(browser, "updated")
    command_of_group = wait_for_text(browser, "revert-command")
    assert command_of_group != command_of_writer
    link = browser.run("return location.href")
    browser.reload()
    assert wait_for_text(browser, "revert-command") == command_of_group

    # On a phone, the sample's tuple key has its number on one line.
    assert_fits_a_phone(browser)
    assert browser.run("return samples.rows[0].cells[0].innerText") == 'offers/["ann", 1234567890123]'
    assert browser.run("return document.querySelector('#samples .digits').offsetHeight") < 2 * 14

    # Back leads to the writer, and then to the list, whose label the form accepts.
    browser.back()
    browser.until(lambda: wait_for_text(browser, "revert-command") == command_of_writer)
    browser.back()
    browser.wait("writers.checkVisibility()")
    browser.type("#changes-writer", label + ENTER)
    browser.wait("revert.checkVisibility()")
    assert wait_for_text(browser, "revert-command") == command_of_writer

    # A link to a group that is gone does not offer the wider command of the writer instead.
    open_page(browser, f"{link}-gone")
    browser.wait("groups.checkVisibility()")
    assert not browser.run("return revert.checkVisibility()")


@pytest.mark.release
def test_a_dragged_range_does_not_widen_to_the_whole_writer(browser, store, tmp_path):
    """Bug: after a visit to another tab, and in a link, the command reverted all changes of the writer."""
    db, url = store
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="import.py") as script:
        script.put("parts", "good", 1)
        time.sleep(0.05)  # so that each write gets a bar of its own
        script.put("parts", "wrong", 1)
    db.wait_protected()

    open_page(browser, f"{url}?writer=import.py")
    browser.wait("samples.rows.length == 2")
    browser.drag("#chart", 0.999, 0.7)
    browser.wait("samples.rows.length == 1")
    command = wait_for_text(browser, "revert-command")

    browser.click("#tabs a:nth-child(1)")
    browser.wait("members.checkVisibility()")
    browser.click("#tabs a:nth-child(3)")
    browser.wait("revert.checkVisibility()")
    assert wait_for_text(browser, "revert-command") == command

    open_page(browser, browser.run("return location.href"))
    browser.wait("revert.checkVisibility()")
    run_copied_command(browser, tmp_path)
    assert [row.key for row in db.scan("parts")] == ["good"]


def test_the_command_of_a_link_does_not_need_the_list_of_backups(browser, store):
    """Bug: it had the placeholder REPO if the changes arrived before that list."""
    db, url = store
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="early.py") as script:
        script.put("notes", "1", 1)
    db.wait_protected()

    with browser.blocking("/admin/backups"):
        open_page(browser, f"{url}?writer=early.py")
        words = shlex.split(wait_for_text(browser, "revert-command"))
    assert words[words.index("--repo") + 1] == db.transport.inner.config.backup.repo


@pytest.mark.release
def test_stored_text_stays_text_in_the_page_and_in_the_shell(browser, store, tmp_path):
    db, url = store
    # If the shell ran any of these texts, it would create a file "a", "b" or "c".
    table = "-<i>$(touch a)'\\ --data-dir !\n\x1b\u202e7"
    field = "<b>`touch b`'"
    markup = "<img src=x onerror='document.title = 1'> $HOME; touch c"
    # The list names only the first tables of each writer, and other tests have used up those of `db`.
    with neumann.sync.open(db.transport.inner.config.node.data_dir, writer="markup.py") as writer:
        for value in ("good", markup):
            put_all(writer, table, {f"<u>{number}": {field: value} for number in range(3)})
    db.wait_protected()

    open_page(browser, url)
    choose(browser, "table", "-<i>")
    select_group(browser, "updated")
    for stored_text in ("<u>0", field, markup):
        assert stored_text in wait_for_text(browser, "samples")
    assert not browser.run("return document.querySelector('#changes-view :is(img, b, u, i:not(.swatch))')")
    assert wait_for_text(browser, "revert-command").isprintable()

    run_copied_command(browser, tmp_path)
    assert [row.value for row in db.scan(table)] == [{field: "good"}] * 3
    assert not {"a", "b", "c"} & {path.name for path in tmp_path.iterdir()}


def test_a_mistyped_table_and_an_invalid_bound(browser, store):
    db, url = store
    db.put("invoices", "1", 1)
    db.wait_protected()

    show_table(browser, url, "invoicse")
    assert "invoices" in wait_for_text(browser, "changes-notes")
    assert not browser.run("return chart.checkVisibility()")

    # Choose the range "Between", and enter an unknown restore point as its start.
    browser.type("#changes-range", "B")
    browser.type("#changes-since", "no-such-point" + ENTER)
    browser.wait("document.querySelector('#changes-note.trouble')?.innerText.includes('no-such-point')")
    assert not browser.run("return document.getElementById('changes-total').innerText")


@pytest.mark.release
def test_it_needs_the_role_backup_and_a_repository(browser, tmp_path):
    tokens = tmp_path / "tokens"
    token_of = {
        role: must([BIN / "neumann-admin", "token-create", role, role, "--tokens-file", tokens]).split()[1]
        for role in ("write", "backup")
    }

    with Cluster(tmp_path, ["n1"], {"security": {"tokens_file": str(tokens)}}) as guarded:
        guarded.start("--bootstrap")
        url = f"{guarded['n1'].admin_url}/#changes"
        browser.open(url)
        # The role "write" is refused. The role "backup" is admitted, and learns that a repository is missing.
        for role, expected_in_error in (("write", "role"), ("backup", "[backup] protect")):
            browser.run("sessionStorage.setItem('neumann-token', arguments[0])", token_of[role])
            show_table(browser, url, "orders")
            assert expected_in_error in browser.wait(
                "document.querySelector('#changes-note.trouble')?.innerText"
            )


@pytest.mark.release
@pytest.mark.parametrize(
    "exit_selector",
    [
        pytest.param("#changes-note button", id="cancel button"),
        pytest.param("a[href='#data']", id="link to another page"),
    ],
)
def test_cancelling_or_leaving_ends_the_work(browser, tmp_path, monkeypatch, exit_selector):
    """The node answers each request in a helper process, whose scratch directory shows that it still runs."""
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    monkeypatch.setenv("NEUMANN_SSH", "sh -c 'cat >/dev/null; exit' --")  # it never responds
    with Cluster(tmp_path, ["n1"], {"backup": {"repo": "slow:/backups"}}) as slow:
        slow.start("--bootstrap")

        open_page(browser, f"{slow['n1'].admin_url}/#changes")
        writers_directories = browser.until(lambda: set(scratch.glob("neumann-*")))
        browser.type("#changes-table", "orders" + ENTER)
        [table_directory] = browser.until(lambda: set(scratch.glob("neumann-*")) - writers_directories)

        # The helper waits for its repository, so the test reports progress in its place.
        save_progress(RealDisk(), f"{table_directory}/progress", "replaying the log", 1, 4, 60.0)
        browser.until(lambda: "25%, 3 min" in wait_for_text(browser, "changes-note"))

        browser.type(exit_selector, ENTER)  # A click could miss, because a new status moves the page.
        browser.until(lambda: not list(scratch.iterdir()))
