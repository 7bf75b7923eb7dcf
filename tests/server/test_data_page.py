"""The web console's tab Data, in a real browser.

In the JavaScript snippets, a bare name such as `rows` or `sql` is the element with that id.
"""

import json
import re
from contextlib import suppress
from datetime import UTC, datetime
from urllib.parse import urlencode
from uuid import UUID

import pytest

import neumann.sync
from neumann.cli.row_keys import key_text
from tests.server.browser import ENTER, Browser
from tests.support.cluster import BIN, Cluster, must
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration

ESCAPE = "\ue00c"  # WebDriver's code for the key
PAGE_ROWS = 50
PHONE = 360, 640


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """An embedded store whose table "orders" has four pages, and the URL of its console."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with neumann.sync.open(tmp_path_factory.mktemp("store"), admin_listen=address) as db:
        db.batch([neumann.Put("orders", f"{n:03}", {"total": n}) for n in range(3 * PAGE_ROWS + 1)])
        db.put("accounts", "first", 1)
        yield db, f"http://{address}/"


def open_link(browser: Browser, url: str, **place: str) -> None:
    """Load the console afresh at a place of the tab Data, and wait for its rows or its error."""
    browser.open("about:blank")
    browser.resize(1200, 900)
    browser.open(f"{url}#data?{urlencode(place)}")
    browser.wait("rows.rows.length || document.getElementById('rows-error').innerText")


def wait_for_page(browser: Browser, number: int) -> None:
    """Wait until the grid shows this page of "orders", under that number."""
    first_key = f"{(number - 1) * PAGE_ROWS:03}"
    browser.wait(f"!grid.matches('.outdated') && rows.rows[0]?.cells[0].innerText == '{first_key}'")
    assert browser.run("return document.getElementById('rows-note').innerText").startswith(f"Page {number}.")


def first_column(browser: Browser) -> list[str]:
    return browser.run("return [...rows.rows].map(row => row.cells[0].textContent)")


def open_first_row(browser: Browser) -> tuple[str, object]:
    """Click the first row, and return the title and the value of its dialog."""
    browser.click("#rows button")
    browser.wait("detail.open")
    title, text = browser.run("return [...detail.querySelectorAll('h2, pre')].map(each => each.innerText)")
    return title, json.loads(text)


def copy(browser: Browser, box: str) -> str:
    """Press the first Copy button in an element, and return what it has copied."""
    browser.click(f"{box} .copy")
    browser.wait(f"document.querySelector('{box} .copy').innerText != 'Copy'")
    return browser.clipboard()


@pytest.mark.release
def test_paging_keeps_the_focus_and_a_link_can_page_back(browser, store):
    """Bug: Next was disabled while a page loaded, and so lost the focus."""
    _, url = store
    open_link(browser, url, table="orders")

    # Each press counts, also one during a load. The last finds no further page.
    browser.run("next.focus()")
    browser.press(4 * ENTER)
    wait_for_page(browser, 4)
    assert browser.run("return document.activeElement.id") == "next"

    # Somebody who gets the link has not seen the earlier pages.
    link = browser.run("return location.href")
    browser.open("about:blank")
    browser.open(link)
    wait_for_page(browser, 4)
    browser.run("previous.focus()")
    for number in (3, 2, 1):
        browser.press(ENTER)
        wait_for_page(browser, number)
    assert browser.run("return document.activeElement.id") == "previous"


@pytest.mark.release
def test_back_and_a_reload_keep_the_place(browser, store):
    _, url = store
    open_link(browser, url)
    assert first_column(browser) == ["first"]

    # Run a query, begin another, and go to the second page of a table.
    browser.run("sql.value = ''")  # The tab keeps the draft of an earlier test.
    browser.type("#sql", "SELECT 6 * 7")
    browser.click("#sql-form button")
    browser.wait("rows.innerText.trim() == '42'")
    browser.type("#sql", " + unfinished")
    browser.click("#tables button[value=orders]")
    browser.click("#next")
    wait_for_page(browser, 2)

    browser.reload()
    wait_for_page(browser, 2)
    assert browser.run("return sql.value") == "SELECT 6 * 7 + unfinished"

    # A row's dialog that was closed leaves no step behind, and Back closes one that is open.
    open_first_row(browser)
    browser.click("#detail button")
    browser.wait("!detail.open && !history.state")
    open_first_row(browser)
    browser.back()
    browser.wait("!detail.open")
    wait_for_page(browser, 2)

    # The link of the tab returns to the page, and Back retraces all steps.
    browser.click("#tabs a:nth-child(1)")
    browser.wait("members.checkVisibility()")
    browser.click("#tabs a:nth-child(2)")
    browser.wait("rows.checkVisibility()")
    wait_for_page(browser, 2)
    for shown in ("members", "rows"):
        browser.back()
        browser.wait(f"{shown}.checkVisibility()")
    browser.back()
    wait_for_page(browser, 1)
    browser.back()
    browser.wait("rows.innerText.trim() == '42'")


@pytest.mark.release
def test_a_link_opens_a_row_even_if_it_is_on_another_page(browser, store):
    _, url = store
    open_link(browser, url, table="orders")
    open_first_row(browser)
    link = browser.run("return location.href")

    # After a reload, the row is open, and the first Back closes it.
    browser.reload()
    browser.wait("detail.open")
    browser.back()
    browser.wait("!detail.open")
    wait_for_page(browser, 1)
    # Bug: the focus was lost, here and below.
    assert browser.run("return document.activeElement.innerText") == "000"

    # Somebody who gets a link can close the row, and stays in its table.
    browser.open("about:blank")
    browser.open(link.replace("row=000", "row=120"))
    browser.wait("detail.open")
    assert json.loads(browser.run("return detail.querySelector('pre').innerText")) == {"total": 120}
    browser.press(ESCAPE)
    browser.wait("!detail.open && location.hash == '#data?table=orders'")
    assert browser.run("return document.activeElement.id") == "rows-title"

    open_link(browser, url, table="orders", row="gone")
    assert "gone" in browser.run("return document.getElementById('rows-error').innerText")
    assert not browser.run("return detail.open")


@pytest.mark.release
def test_a_link_opens_the_same_row_of_a_result_or_none(browser, store):
    """Bug: it had only the position, and so opened whichever row was there by then."""
    db, url = store
    db.put("scores", "bob", 1)
    open_link(browser, url, sql="SELECT key, value FROM scores ORDER BY key")
    open_first_row(browser)

    browser.reload()
    browser.wait("detail.open && detail.innerText.includes('bob')")

    db.put("scores", "ann", 1)
    browser.reload()
    browser.wait("document.getElementById('rows-error').innerText")
    assert first_column(browser) == ["ann", "bob"]
    assert not browser.run("return detail.open")


def test_a_phone_shows_that_there_are_more_tables(browser, store):
    """Bug: the list ended exactly after its fifth entry."""
    db, url = store
    db.batch([neumann.Put(f"table-{number}", "k", 1) for number in range(7)])
    open_link(browser, url, table="accounts")
    browser.resize(*PHONE)

    count = browser.wait("document.querySelectorAll('#own-tables button').length")
    assert browser.run("return document.getElementById('tables-title').innerText") == f"Tables ({count})"
    entries_in_sight = browser.run("return tables.clientHeight / tables.querySelector('button').offsetHeight")
    assert 0.3 < entries_in_sight % 1 < 0.8, "the last one is visibly cut off"


def test_the_example_query_works_on_the_selected_table(browser, store):
    db, url = store
    db.put('order "lines"', "1", {"count": 3})
    open_link(browser, url, table='order "lines"')

    browser.run("sql.value = sql.placeholder; sql.form.requestSubmit()")
    browser.wait("document.getElementById('rows-note').innerText.startsWith('1 row ')")


def test_a_visit_to_another_tab_does_not_run_the_query_again(browser, store):
    db, url = store
    db.put("counters", "visits", 1)
    open_link(browser, url, sql="SELECT value FROM counters")
    db.put("counters", "visits", 2)

    browser.click("#tabs a:nth-child(1)")
    browser.wait("members.checkVisibility()")
    browser.click("#tabs a:nth-child(2)")
    browser.wait("rows.checkVisibility() && !grid.matches('.outdated')")
    assert first_column(browser) == ["1"]

    # The button runs it again.
    browser.click("#sql-form button")
    browser.wait("rows.innerText.trim() == '2'")


def test_a_query_whose_repeat_fails_says_to_run_it_again(browser, store):
    """Bug: its result stayed dimmed after the outage, and nothing said how to go on."""
    _, url = store
    error = "document.getElementById('rows-error').innerText"
    open_link(browser, url, sql="SELECT value FROM accounts")

    with browser.blocking("/query"):
        browser.click("#sql-form button")
        browser.wait(f"{error}.includes('Run query')")
    assert browser.is_dimmed("#rows")

    browser.click("#sql-form button")
    browser.wait(f"!grid.matches('.outdated') && !{error}")
    assert first_column(browser) == ["1"]


def test_a_query_that_is_left_behind_is_cancelled(browser, store):
    """Bug: Back started each query that it passed, and these kept the node's few workers busy."""
    _, url = store
    open_link(browser, url, table="orders")
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
    browser.run("sql.value = arguments[0]; sql.form.requestSubmit()", endless)

    browser.back()
    wait_for_page(browser, 1)
    request = browser.wait(f"performance.getEntriesByName('{url}query')[0]?.toJSON()")
    assert request["responseStatus"] == 0, "it has ended without a response"


def test_a_link_writes_nothing_and_its_text_stays_text(browser, store):
    db, url = store
    markup = "<img src=x onerror=alert(1)>"

    open_link(browser, url, sql="DELETE FROM accounts")
    assert browser.run("return sql.value") == "DELETE FROM accounts"
    assert browser.run("return document.getElementById('rows-error').innerText")
    assert db.get("accounts", "first")

    open_link(browser, url, sql=f'SELECT * FROM "{markup}" WHERE')
    browser.open(f"{url}#data?{urlencode({'table': markup, 'prefix': markup, 'page': markup})}")
    browser.wait(f"document.getElementById('rows-title').innerText == '{markup}'")
    assert browser.run("return document.images.length") == 0


@pytest.mark.release
def test_a_tuple_key_is_found_as_it_is_shown(browser, store):
    db, url = store
    moment = datetime(2026, 1, 31, tzinfo=UTC)
    tuples = [
        *[("ann", 1), ("ann", 10), ("ann", -7), ("anna", 0), ('a "b", c!\n', 10**25)],
        *[(moment, UUID(int=7)), (moment.replace(microsecond=50), "")],
    ]
    keys = [*(neumann.key(*parts) for parts in tuples), '["plain']
    db.batch([neumann.Put("visits", key, 1) for key in keys])
    open_link(browser, url, table="visits")

    def found_by(prefix: str) -> list[str]:
        browser.run("prefix.value = arguments[0]; filter.requestSubmit()", prefix)
        browser.wait("!grid.matches('.outdated')")
        return first_column(browser)

    shown_keys = first_column(browser)
    assert len(shown_keys) == len(keys)
    for shown in shown_keys:
        assert found_by(shown) == [shown]

    of_ann = [key_text(neumann.key("ann", number)) for number in (-7, 1, 10)]
    for prefix in ('["ann"]', '["ann"', '["ann", ', "s:ann!"):
        assert found_by(prefix) == of_ann, prefix
    assert found_by('["an') == [*of_ann, '["anna", 0]']
    assert found_by('["ann", true]') == []

    # SQL compares the stored key, and its error says what to write instead.
    open_link(browser, url, sql=f"SELECT key FROM visits WHERE key = '{of_ann[0]}'")
    error = browser.run("return document.getElementById('rows-error').innerText")
    [literal] = re.findall(r"write ('.+')", error)
    open_link(browser, url, sql=f"SELECT key FROM visits WHERE key = {literal}")
    assert first_column(browser) == [of_ann[0]]


def test_a_prefix_that_finds_no_tuple_key_shows_one_that_does(browser, store):
    db, url = store
    db.put("carts", neumann.key("ann", 1), 1)
    note = "document.getElementById('rows-note').innerText"

    browser.open("about:blank")
    browser.open(f"{url}#data?table=carts&prefix=ann")
    [example] = re.findall(r"\[.*\]", browser.wait(f"{note}.startsWith('No rows') && {note}"))

    open_link(browser, url, table="carts", prefix=example)
    assert first_column(browser) == ['["ann", 1]']


def test_only_a_key_is_read_as_a_tuple_key(browser, store):
    """Bug: the value "s:hello!" was shown as ["hello"]."""
    db, url = store
    db.put("greetings", neumann.key("hello"), {"text": "s:hello!"})

    open_link(browser, url, table="greetings")
    assert browser.run("return rows.innerText").split("\t")[1].strip() == "s:hello!"
    assert first_column(browser) == ['["hello"]']

    open_link(browser, url, sql="SELECT key, text FROM greetings")
    cells = browser.run("return [...rows.rows[0].cells].map(cell => cell.innerText)")
    assert cells == ['["hello"]', "s:hello!"]


def test_the_detail_has_all_columns_that_share_a_name(browser, store):
    _, url = store
    open_link(browser, url, sql='SELECT 1 AS total, 2 AS total, 3 AS "total (2)", 4 AS "0"')

    _, row = open_first_row(browser)
    assert list(row.values()) == [1, 2, 3, 4]


def test_a_long_key_can_be_read_whole(browser, store):
    db, url = store
    start = "x" * 199  # A cell is cut after 200 UTF-16 units, which is within the first emoji.
    key = f"{start}{'🧑‍🚀' * 30}end"
    db.put("long", key, 1)

    open_link(browser, url, table="long")
    assert first_column(browser) == [f"{start}…"]
    assert open_first_row(browser) == (key, 1)
    assert browser.run("return detail.scrollWidth <= detail.clientWidth")


@pytest.mark.costly("a fault that 0.21.0 fixes")
def test_failed_jobs_lead_to_their_errors_and_to_their_retry(browser, store):
    db, url = store
    names = '<b>"mail" & co', "--other"
    for name in names:
        db.queue(name).put(1)
        with suppress(ValueError), db.queue(name).take(attempts_max=1, wait_s=10):
            raise ValueError(f"no server for {name}")

    browser.open(url)
    browser.wait("queues.querySelectorAll('a').length == 2 && writes.innerText != '-'")
    assert copy(browser, "#list-jobs").startswith("neumann-admin jobs --failed --data-dir ")

    # On a phone, the error is in sight, and the focus has moved with the view.
    # Bug: a list of tables that arrived after the rows pushed them out of the window.
    # Bug: the focus stayed on the tab, which the page had scrolled out of sight.
    browser.resize(*PHONE)
    browser.run(
        """const fetchNow = fetch;
        const pause = (url) => new Promise(done => setTimeout(done, /kv$/.test(url) ? 300 : 0));
        window.fetch = (url, options) => pause(url).then(() => fetchNow(url, options))"""
    )
    browser.type("#queues tr:last-child a", ENTER)
    browser.wait("rows.checkVisibility() && rows.rows.length == 1 && internal.checkVisibility()")
    assert 'no server for <b>"mail" & co' in browser.run("return rows.rows[0].cells[1].innerText")
    assert browser.is_in_sight("#rows td:nth-child(2)")
    assert browser.is_in_sight("#rows :focus")

    # The copied command is still selected in the other view, which once kept every row closed.
    _, job = open_first_row(browser)
    assert "no server" in job["error"]

    # Each queue has a command that retries its jobs, and no others.
    browser.open("about:blank")
    browser.open(url)
    browser.wait("document.querySelectorAll('#retry-jobs pre').length == 2")
    for failed in ([1, 0], [0, 0]):  # The page sorts the queues.
        command = browser.run("return document.querySelector('#retry-jobs pre').innerText")
        must(["bash", "-c", f"'{BIN}'/{command}"])
        assert [db.queue(name).counts().failed for name in names] == failed
        browser.wait(f"document.querySelectorAll('#retry-jobs pre').length == {sum(failed)}")


@pytest.mark.release
def test_it_loads_again_after_an_outage(browser, tmp_path):
    """Bug: the error stayed, above old rows that looked current."""
    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        [member] = cluster.members
        cluster.start("--bootstrap")
        rows = [{"table": "orders", "key": f"{n:03}", "value": "kept"} for n in range(2 * PAGE_ROWS)]
        member.must_request("POST", "/kv", {"ops": [{"put": row} for row in rows]})
        open_link(browser, member.admin_url, table="orders", start=f"{PAGE_ROWS:03}")
        assert not browser.run("return document.querySelector('#data-view .notice').checkVisibility()")

        # The rows that are loaded can be opened during the outage, also after one was closed.
        # Bug: on a phone, the dialog covered the only notice of the outage.
        member.stop()
        browser.wait("verdict.innerText == 'NO RESPONSE'")
        browser.resize(*PHONE)
        for _ in range(2):
            assert open_first_row(browser) == (f"{PAGE_ROWS:03}", "kept")
            assert browser.is_in_sight("#detail .notice")
            browser.press(ESCAPE)
            browser.wait("!detail.open && !location.hash.includes('row=')")

        # Previous fails. A phone that is scrolled down shows why.
        browser.click("#previous")
        errors = "document.querySelectorAll('#tables-note:not(:empty), #rows-error:not(:empty)').length"
        browser.wait(f"{errors} == 1")
        assert browser.run("scrollTo(0, document.body.scrollHeight); return scrollY") > 100
        assert browser.is_in_sight("#reason")

        cluster.start()
        browser.wait(f"{errors} == 0")
        wait_for_page(browser, 2)

        # The tab opens during another outage. Its old rows stay, marked as outdated.
        browser.resize(1200, 900)
        browser.click("#tabs a:nth-child(1)")
        member.stop()
        browser.wait("verdict.innerText == 'NO RESPONSE'")
        browser.click("#tabs a:nth-child(2)")
        browser.wait(f"{errors} == 2")
        assert browser.run("return grid.matches('.outdated') && rows.innerText.includes('kept')")

        cluster.start()
        browser.wait(f"{errors} == 0")
        wait_for_page(browser, 2)


@pytest.mark.release
def test_no_view_keeps_what_a_restore_has_discarded(browser, tmp_path):
    """Bug: an open tab showed the discarded value under SAFE, and Changes kept the error of the outage."""
    sections = {"backup": {"protect": str(created(tmp_path / "repo"))}}
    with Cluster(tmp_path, ["n1"], sections, is_closed=False) as cluster:
        [member] = cluster.members
        cluster.start("--bootstrap")
        member.must_request("PUT", "/kv/orders/1", "good")
        member.must_admin("restore-point", "before")

        # A row is open, and the tab is in the background, so that no poll sees the outage.
        member.must_request("PUT", "/kv/orders/1", "bad")
        member.must_request("PUT", "/kv/junk/1", 1)
        open_link(browser, member.admin_url, table="orders", row="1")
        browser.wait("detail.open && tables.innerText.includes('junk')")
        with browser.blocking("/kv"):
            with browser.hidden():
                member.stop()
                member.must_admin("restore", "--until-name", "before")
                cluster.start()

            # Until the tables can be listed again, their names do not look current.
            browser.wait("document.getElementById('tables-note').innerText")
            browser.wait("document.body.matches('.SAFE, .DEGRADED')")
            assert browser.is_dimmed("#tables button[value=junk]")
        browser.wait("detail.open && detail.innerText.includes('good')")
        browser.wait("!tables.innerText.includes('junk') && !rows.innerText.includes('bad')")
        assert not browser.is_dimmed("#tables")

        # A query has run, and Changes opens during the outage.
        member.must_admin("restore-point", "again")
        member.must_request("PUT", "/kv/orders/1", "bad")
        open_link(browser, member.admin_url, sql="SELECT value FROM orders")
        assert first_column(browser) == ["bad"]
        member.stop()
        browser.click("#tabs a:nth-child(3)")
        browser.wait("document.getElementById('changes-note').matches('.trouble')")
        browser.type("#changes-table", "unfinished")
        member.must_admin("restore", "--until-name", "again")
        cluster.start()
        browser.wait("writers.checkVisibility() && !document.getElementById('changes-note').innerText")
        # Bug: the end of the outage cleared the form.
        assert browser.run("return document.getElementById('changes-table').value") == "unfinished"
        browser.click("#tabs a:nth-child(2)")
        browser.wait("rows.innerText.trim() == 'good'")


@pytest.mark.release("procedures")
def test_a_node_whose_timeline_has_ended_marks_all_its_data(browser, tmp_path):
    """Bug: under DOWN, the rows, tables and queues that a restore had discarded looked current."""
    with Cluster(tmp_path, sections={"backup": {"protect": str(created(tmp_path / "repo"))}}) as cluster:
        member, _, restored = cluster.members
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        member.must_request("PUT", "/kv/orders/1", "good")
        member.must_admin("restore-point", "before")
        with neumann.sync.connect(cluster.contact, **cluster.access) as db:
            db.put("orders", "1", "bad")
            db.queue("junk").put(1)
            db.wait_protected()
        open_link(browser, member.admin_url, table="orders", row="1")
        browser.wait("detail.open && queues.textContent.includes('junk')")

        # Another node is restored, and this one starts without a rejoin.
        cluster.stop()
        restored.must_admin("restore", "--until-name", "before")
        for each in (restored, member):
            each.start()
        browser.wait("verdict.innerText == 'DOWN' && !main.hidden")
        for selector in ("#rows", "#detail-text", "#tables", "#queues"):
            assert browser.is_dimmed(selector), selector
        assert browser.is_in_sight("#detail .notice")
        assert not browser.is_dimmed("#recovery"), "the operator needs it now"

        # After the rejoin, all is current again.
        member.stop()
        member.must_admin("rejoin", "--yes")
        member.start()
        browser.wait("detail.open && detail.innerText.includes('good')")
        browser.wait("!queues.textContent.includes('junk')")
        browser.until(lambda: not any(map(browser.is_dimmed, ("#rows", "#detail-text", "#queues"))))
