"""The Overview of the web console stays current while it is open. test_page.py describes `browser`.

The page lists a repository on S3 only every ten minutes. These tests block the listing to get that effect.
"""

import re
from datetime import datetime

import pytest

from tests.server.browser import texts
from tests.support.cluster import Cluster
from tests.support.repositories import created

pytestmark = [pytest.mark.integration, pytest.mark.release("procedures")]

LISTING = "/admin/backups"
TIME = r"\S+T[\d:.]+Z"


@pytest.fixture
def cluster(browser, tmp_path):
    """One protected node with a verified backup and an archived write after it. Its Overview is open."""
    with Cluster(tmp_path, ["n1"], {"backup": {"protect": str(created(tmp_path / "repo"))}}) as running:
        running.start("--bootstrap")
        running.wait_for(lambda status: status["protection"]["last_verification"], "a first backup", 120)
        write_and_archive(running["n1"])

        browser.open(running["n1"].admin_url)
        browser.wait("reach.innerText.includes('Restorable') && backups.innerText.includes('ago')")
        yield running


def write_and_archive(member):
    member.must_request("PUT", "/kv/t/k", 1)
    member.must_request("POST", "/admin/archive/flush")


def wait_for_poll(browser):
    """Wait until the page has shown a status that it requested after this call."""
    browser.run("performance.clearResourceTimings()")
    # The first poll may have begun earlier, and the third begins after the second has been shown.
    browser.wait("performance.getEntriesByName(`${origin}/metrics`).length >= 3")


def shown_window(browser):
    """Return the first and the last time of the sentence about the restorable window."""
    [sentence] = texts(browser, "#reach")
    return [datetime.fromisoformat(time) for time in re.findall(TIME, sentence)]


def test_the_window_keeps_its_start_after_a_backup(browser, cluster):
    """Bug: until the next listing, the window began at the new backup, which was called complete."""
    member = cluster["n1"]
    with browser.blocking(LISTING):
        write_and_archive(member)
        browser.click("#backup-now")
        backup_id = browser.wait("/^backup (\\S+) /.exec(done.innerText)?.[1]")

        def reported_backup():
            protection = member.status()["protection"]
            last = protection["last_backup"]
            return protection["window"] and last["backup"] == backup_id and last

        backup_time = datetime.fromisoformat(browser.until(reported_backup)["time"])
        wait_for_poll(browser)
        first, _ = shown_window(browser)
        assert first < backup_time
        assert "complete" not in texts(browser, "#done")[0]

    # Once the backup is listed, it is complete, and the window follows the leader's again.
    browser.wait("done.innerText.endsWith(' is complete')")
    assert backup_id in texts(browser, "#backups")[0]
    with browser.blocking(LISTING):

        def ends_after_the_backup():
            write_and_archive(member)
            first, last = shown_window(browser)
            return first < backup_time < last

        browser.until(ends_after_the_backup)


def test_the_page_has_the_leader_probe_only_while_somebody_uses_it(browser, cluster):
    """Bug: a verification in a terminal beside the page waited for the leader's regular probe."""
    probes = "performance.getEntriesByName(`${origin}/admin/status`).length"

    # The page asks for probes as `status` does, also while another window has the focus.
    browser.run("performance.clearResourceTimings()")
    browser.wait(probes)

    # An hour passes.
    browser.run("const read = performance.now.bind(performance); performance.now = () => read() + 3600e3")
    wait_for_poll(browser)
    wait_for_poll(browser)
    assert browser.run(f"return {probes}") == 0

    browser.run("dispatchEvent(new Event('pointermove'))")
    browser.wait(probes)


def test_the_age_of_a_verification_is_current(browser, cluster):
    """Bug: it changed only with a listing."""
    # The age grows with the node's clock, which the page reads from the header Date.
    with browser.blocking(LISTING):
        wait_for_poll(browser)
        browser.run(
            """const get = Headers.prototype.get;
            Headers.prototype.get = function (name) {
              const value = get.call(this, name);
              return name === "Date" ? new Date(Date.parse(value) + 3 * 3600e3).toUTCString() : value;
            }"""
        )
        browser.wait("backups.innerText.includes('verified 3 h ago')")


def test_a_failed_action_says_what_and_when_and_ends_with_a_new_backup(browser, cluster):
    """Bug: "Failed to fetch" stayed for ever."""
    member = cluster["n1"]
    member.stop()
    browser.click("#backup-now")
    failure = browser.wait("done.className == 'trouble' && done.innerText")
    assert "Back up now" in failure
    assert re.search(TIME, failure)
    assert "fetch" not in failure

    # The node's return is no success, but a backup from the command line is.
    cluster.start()
    browser.wait("verdict.innerText == 'SAFE'")
    wait_for_poll(browser)
    assert texts(browser, "#done") == [failure]

    # Bug: an older backup passed for a success. A new leader reports one if the last attempt has failed.
    browser.run(
        """const parse = (window.realParse = JSON.parse);
        JSON.parse = (...parameters) => {
          const result = parse(...parameters);
          const older = { backup: "1-1", time: "2020-01-01T00:00:00Z" };
          if (result?.protection) result.protection.last_backup = older;
          return result;
        }"""
    )
    wait_for_poll(browser)
    assert texts(browser, "#done") == [failure]
    browser.run("JSON.parse = realParse")

    write_and_archive(member)
    member.must_admin("backup")
    browser.wait("!done.className && done.innerText.endsWith(' is complete')")


def test_a_new_backup_leaves_the_message_of_a_later_action(browser, cluster):
    """Bug: after a failed "Back up now", the next backup replaced whatever message was there."""
    member = cluster["n1"]
    with browser.blocking("/admin/backup?wait=true"):
        browser.click("#backup-now")
        browser.wait("done.className == 'trouble'")
    browser.click("#snapshot")
    message = browser.wait("done.innerText.startsWith('snapshot') && done.innerText")

    write_and_archive(member)
    member.must_admin("backup")
    browser.wait("backups.querySelectorAll('tbody tr').length == 2")
    wait_for_poll(browser)

    assert texts(browser, "#done") == [message]
