"""GET / in a real browser, on a real cluster."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.procedures.cluster import BIN, Cluster, must
from tests.server.browser import Browser

TOKEN = "s3cret"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    archive = tmp_path_factory.mktemp("archive")
    with Cluster(
        tmp_path_factory.mktemp("cluster"),
        sections={"wal": {"archive_command": f"cp %p {archive}/%f", "archive_timeout": 1}},
    ) as running:
        running.start("--bootstrap")
        running.wait_voters(3)
        yield running


def show(browser: Browser, url: str) -> None:
    """Open the page, and wait until nothing moves any more."""
    browser.open(url)
    browser.wait("writes.innerText != '-'")


def test_it_shows_members_and_rates(browser: Browser, cluster: Cluster) -> None:
    browser.open(cluster.members[0].admin_url)
    browser.wait("document.querySelectorAll('#members tr').length == 3")
    rows = browser.run("return [...document.querySelectorAll('#members tr')].map(row => row.innerText)")
    shown = {row.split("\t")[0]: row.split("\t")[1] for row in rows}
    leader = cluster.leader().id
    assert shown == {id: "leader" if id == leader else "voter" for id in ("n1", "n2", "n3")}
    assert browser.wait("verdict.innerText") == "SAFE"
    for number in range(50):
        cluster.members[1].must_request("PUT", f"/kv/t/k{number}", number)
        cluster.members[0].must_request("GET", f"/kv/t/k{number}")
    browser.wait("+writes.innerText > 0")
    browser.wait("+reads.innerText > 0")
    browser.resize(360, 640)
    assert browser.run("return document.documentElement.scrollWidth") <= 360
    browser.resize(1200, 900)
    stopped = next(member for member in cluster.members if member.id not in (leader, "n1"))
    stopped.stop()
    browser.wait("verdict.innerText == 'DEGRADED'")
    assert stopped.id in browser.run("return reason.innerText")
    cluster.start()
    browser.wait("verdict.innerText == 'SAFE'")


def test_it_is_fresh_while_the_repository_is_read(browser, tmp_path, monkeypatch):
    """Bug: the whole page stood still until a large or distant repository had answered."""
    monkeypatch.setenv("NEUMANN_SSH", "sh -c 'cat >/dev/null; exit' --")  # it never answers
    with Cluster(tmp_path, ids=["n1"], sections={"backup": {"repo": "slow:/backups"}}) as slow:
        slow.start("--bootstrap")
        browser.open(slow["n1"].admin_url)
        assert browser.wait("writes.innerText != '-'"), "a rate needs two samples"


def test_its_buttons(browser: Browser, cluster: Cluster) -> None:
    member = cluster.members[0]
    show(browser, member.admin_url)
    browser.click("#snapshot")
    browser.wait("done.innerText.startsWith('snapshot ')")
    made = browser.run("return done.innerText").split()[1]
    assert made in [one["id"] for one in member.must_request("GET", "/admin/snapshots")["snapshots"]]
    browser.type("#name", "before the upgrade\ue007")
    browser.wait("done.innerText.startsWith('restore point ')")
    points = member.must_request("GET", "/admin/restore-points")["restore_points"]
    assert [point["name"] for point in points] == ["before the upgrade"]
    browser.click("#flush")
    browser.wait("done.innerText.startsWith('the archive has everything')")


def test_a_click_gives_the_command_that_restores(browser: Browser, tmp_path: Path) -> None:
    """Typed as it is shown, also on a line of history that a restore has left."""
    repo = tmp_path / "it's a repo"
    (repo / "wal").mkdir(parents=True)
    sections = {
        "wal": {"archive_command": f'cp %p "{repo}/wal/%f"', "archive_timeout": 1},
        "backup": {"repo": str(repo)},
    }
    with Cluster(tmp_path, ("n1",), sections) as cluster:
        [member] = cluster.members
        environ = {**member.environ, "PATH": f"{BIN}:{os.environ['PATH']}"}
        cluster.start("--bootstrap")
        member.must_request("PUT", "/kv/t/k", "good")
        member.must_request("POST", "/admin/restore-points", {"name": "before $HOME"})
        member.must_request("PUT", "/kv/t/k", "bad")
        member.must_request("POST", "/admin/archive/flush")
        browser.open(member.admin_url)
        browser.wait("document.querySelector('#picture use')")
        browser.click("#picture use[href='#restore-point']")
        command = browser.run("return document.getElementById('command').innerText")
        member.stop()
        must(["bash", "-c", command], environ)
        cluster.start()
        assert member.must_request("GET", "/kv/t/k") == "good"

        member.must_request("POST", "/admin/archive/flush")
        browser.open(member.admin_url)
        browser.wait("document.querySelectorAll('#picture .window').length == 2")
        browser.click("#picture .window:last-of-type")
        command = browser.run("return document.getElementById('command').innerText")
        assert "--timeline 1-" in command
        must(["bash", "-c", f"{command} --dry-run"], environ)


@pytest.fixture
def stranger(cluster: Cluster) -> Iterator[str]:
    """The URL of a page of another origin on this machine. It tries to pause the cluster's writes, and to set
    a node's state aside."""
    page = f"""<!doctype html>
        <form method="post" enctype="text/plain" action="{cluster.members[0].admin_url}/admin/writes/pause">
        <input name='{{"reason": "' value='"}}'><button>You have won</button></form>""".encode()

    class Page(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(page)

        def log_message(self, *of_a_request: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_a_page_of_another_origin_pauses_nothing(browser: Browser, cluster: Cluster, stranger: str) -> None:
    member = cluster.members[0]
    browser.open(stranger)
    browser.click("button")
    browser.wait("document.body.innerText.includes('forbidden')")
    browser.open(stranger)
    for path, body in (("/admin/writes/pause", "{}"), ("/admin/rejoin", f'{{"data_dir": "{member.data}"}}')):
        sent = "fetch(arguments[0], {method: 'POST', mode: 'no-cors', body: arguments[1]})"
        kind = browser.run(f"return {sent}.then(reply => reply.type)", member.admin_url + path, body)
        assert kind == "opaque", "the node has answered"
    assert member.status()["paused"] is None
    assert member.must_request("PUT", "/kv/t/k", 1)
    assert not list(member.data.glob("aside/*"))


def test_it_asks_for_the_token(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "token").write_text(TOKEN)
    with Cluster(tmp_path, ("n1",), {"security": {"token_file": str(tmp_path / "token")}}) as guarded:
        [member] = guarded.members
        member.start("--bootstrap")
        guarded.wait_serving()
        browser.open(member.admin_url)
        browser.wait("!login.hidden && main.hidden")
        browser.type("#token", "another\ue007")
        browser.wait("!login.hidden && reason.innerText == 'needs another token'")
        browser.run("token.value = ''")
        browser.type("#token", TOKEN + "\ue007")
        browser.wait("login.hidden && !main.hidden && verdict.innerText == 'SAFE'")
        browser.wait("reach.innerText.includes('[backup] protect = ')")
        assert TOKEN not in browser.run("return location.href + document.cookie")
        browser.open(member.admin_url)
        browser.wait("!main.hidden")
