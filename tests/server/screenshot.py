"""scripts/screenshot: the web console of a protected cluster that has taken writes for about a minute."""

import argparse
import tempfile
import threading
import time
from itertools import cycle
from pathlib import Path

from tests.procedures.drill.cities import TABLE, cities
from tests.server.browser import Browser
from tests.support.cluster import Cluster, Member

README_PICTURE = Path(__file__).resolve().parents[2] / "docs" / "console.png"
_STEP_S = 8.0


def _traffic(member: Member, stop: threading.Event) -> None:
    rows = cities(30_000)
    for start in cycle(range(0, len(rows), 20)):
        ops = [{"put": {"table": TABLE, "key": key, "value": city}} for key, city in rows[start : start + 20]]
        member.must_request("POST", "/kv", {"ops": ops})
        member.must_request("GET", f"/kv/{TABLE}/{rows[start][0]}")
        if stop.wait(0.1):
            return


def _history(browser: Browser) -> None:
    """Backups and restore points, spread out so that each has its own marker."""
    browser.wait("document.querySelector('#backups .good')")
    for number, name in enumerate(("before-import", "before-upgrade"), 2):
        time.sleep(_STEP_S)
        browser.run("document.getElementById('name').value = ''")
        browser.type("#name", f"{name}\ue007")
        time.sleep(_STEP_S)
        browser.click("#backup-now")
        browser.wait(f"document.querySelectorAll('#backups .good').length == {number}")
    time.sleep(_STEP_S)
    browser.run(
        "document.getElementById('name').value = done.textContent = ''; document.activeElement.blur()"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/screenshot", description=__doc__)
    parser.add_argument("--output", type=Path, default=README_PICTURE)
    parser.add_argument("--width", type=int, default=1280)
    parser.add_argument("--height", type=int, default=1000)
    parser.add_argument("--dark", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="neumann-") as scratch:
        root, stop = Path(scratch), threading.Event()
        (root / "backups").mkdir()
        sections = {"backup": {"protect": str(root / "backups")}}
        with Cluster(root, sections=sections) as cluster, Browser(root / "profile") as browser:
            cluster.start("--bootstrap")
            cluster.wait_voters(3)
            member = cluster.leader()
            traffic = threading.Thread(target=_traffic, args=(member, stop))
            traffic.start()
            try:
                browser.resize(options.width, options.height)
                browser.open(member.admin_url)
                _history(browser)
                browser.click("#picture .restore-point")
                browser.wait("verdict.innerText == 'SAFE' && !how.hidden")
                browser.run("scrollTo(0, 0); document.documentElement.style.scrollbarWidth = 'none'")
                browser.look(options.output, options.width, options.height, dark=options.dark)
            finally:
                stop.set()
                traffic.join()
    print(options.output)


if __name__ == "__main__":
    main()
