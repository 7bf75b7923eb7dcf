"""Three applications live through an outage, grow to five, shrink to three, and go back in time.

They follow docs/guides/embedded-cluster.md, run its examples, and use no command line. Each application is a
process that keeps a copy of the table `flags` with a watch.
"""

import sys
from contextlib import ExitStack

import pytest

from tests.support.apps import App, cluster_settings
from tests.support.cluster import must
from tests.support.pages import DOCS, blocks
from tests.support.polling import wait_until
from tests.support.repositories import created
from tests.support.shown import assert_shown, results_in_comments

pytestmark = [pytest.mark.release("procedures"), pytest.mark.timeout(900)]

# What each application can do besides the calls of its store `db`.
APPLICATION = """
import contextlib, io, threading
from neumann.errors import Unavailable

flags = {}

def follow():
    with contextlib.suppress(Unavailable):  # The store is closed.
        for change in db.watch("flags", with_rows=True):
            flags[change.key] = change.value

def run_example(text):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exec(text, {"db": db})
    return output.getvalue()
"""


def examples_in(section):
    page_blocks = blocks(DOCS / "guides/embedded-cluster.md")
    return [block.text for block in page_blocks if (block.section, block.language) == (section, "python")]


class Service(ExitStack):
    """The machines a to e. `apps` has the running applications, which the end of the `with` block kills."""

    def __init__(self, root):
        super().__init__()
        self.root = root
        self.repository = created(root / "backups")
        self.addresses = cluster_settings(*"abcde")["a"]["peers"]
        self.apps = {}

    def start(self, names, peers):
        """Start these applications one after another, without waiting for their cluster."""
        for name in names:
            app = App(
                self.root / name / "data",
                before=APPLICATION,
                protect=self.repository,
                node_id=name,
                listen=self.addresses[name],
                peers={peer: self.addresses[peer] for peer in peers},
                wait_s=0,
            )
            self.apps[name] = self.enter_context(app).opened()
            app("threading.Thread(target=follow, daemon=True).start()")

    def stop(self, names):
        for name in names:
            app = self.apps.pop(name)
            app("db.close()")
            app.process.kill()

    def restart_in_turn(self, names, peers):
        for name in names:
            self.stop(name)
            self.start(name, peers)
            self.apps[name]("db.ready(wait_s=120)")

    def wait_for_voters(self, names):
        for app in self.apps.values():
            app("db.ready(wait_s=120)")
        voters = "[member.node_id for member in db.status().members if member.role != 'learner']"
        wait_until(lambda: sorted(app(voters)) == list(names), f"the voters are {names}", 120, every_s=0.2)

    def wait_for_flags(self, expected):
        """Wait until the copy of every running application has exactly these rows."""
        for name, app in self.apps.items():
            wait_until(lambda: app("flags") == expected, f"{name} has {expected}", 120)  # noqa: B023 - called at once


def run_example(app, text):
    assert_shown(app(f"run_example({text!r})"), results_in_comments(text))


def test_an_outage_five_members_three_members_and_an_earlier_time(tmp_path):
    with Service(tmp_path) as service:
        apps = service.apps

        # The instances start in turn.
        service.start("abc", peers="abc")
        service.wait_for_voters("abc")
        apps["a"]("db.put('flags', 'first', 1)")
        flags = {"first": 1}
        service.wait_for_flags(flags)

        # Two instances are down for longer than the timeout of a call. The third is never restarted.
        service.stop("bc")
        for call in ("db.get('flags', 'first')", "db.ready(wait_s=5)"):
            apps["a"].send(call)
            assert apps["a"].reply()["error"] == "unavailable"
        service.start("bc", peers="abc")
        service.wait_for_voters("abc")
        apps["b"]("db.put('flags', 'after the outage', 2)")
        flags["after the outage"] = 2
        service.wait_for_flags(flags)

        # The cluster grows to five.
        service.start("de", peers="abcde")
        service.restart_in_turn("abc", peers="abcde")
        service.wait_for_voters("abcde")
        [list_voters] = examples_in("Add instances")
        run_example(apps["a"], list_voters)
        apps["e"]("db.put('flags', 'five', 3)")
        flags["five"] = 3
        service.wait_for_flags(flags)

        # It shrinks to three. A follower makes the calls.
        remove, add_again = examples_in("Remove instances")
        follower = min({"a", "b", "c"} - {apps["a"]("db.status().leader")})
        run_example(apps[follower], remove)
        service.stop("de")
        service.restart_in_turn("abc", peers="abc")
        service.wait_for_voters("abc")
        wait_until(lambda: apps["a"]("db.status().verdict") == "SAFE", "three are SAFE", 120, every_s=0.2)

        # A removed id can be added again.
        run_example(apps["b"], add_again.replace("10.0.0.4:7878", service.addresses["d"]))
        apps["b"]("db.member_remove('d')")

        # A migration damages the rows.
        apps["c"]("db.restore_point('before-migration')")
        apps["c"]("db.put('flags', 'first', 'damaged')")
        apps["c"]("db.put('flags', 'migrated', True)")
        service.wait_for_flags(flags | {"first": "damaged", "migrated": True})

        # The cluster goes back in time. The emptied instances start first.
        service.stop("abc")
        [restore] = examples_in("Go back in time")
        restore = restore.replace("s3://backups/app", str(service.repository))
        must(["env", "-C", tmp_path / "c", sys.executable, "-c", restore])
        for name in "ab":
            (tmp_path / name / "data").rename(tmp_path / name / "data.old")
        service.start("abc", peers="abc")
        service.wait_for_voters("abc")
        service.wait_for_flags(flags)
        assert list((tmp_path / "c/data/aside").iterdir())

        # The restored cluster accepts writes, and protects them.
        apps["a"]("db.put('flags', 'later', 4)")
        apps["a"]("db.wait_protected()")
        service.wait_for_flags(flags | {"later": 4})
        wait_until(lambda: apps["a"]("db.status().verdict") == "SAFE", "it is SAFE again", 120, every_s=0.2)
        service.stop("abc")
