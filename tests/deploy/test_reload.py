"""The ExecReload command of the systemd unit, run against a real node.

The campaign `hosts` has systemd itself run it.
"""

import re
import shlex

import pytest

from tests.deploy import DEPLOY
from tests.support import programs
from tests.support.cluster import BIN, Cluster, run
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

OLD_TOKEN = "leaked-0123456789"
NEW_TOKEN = "fresh-01234567890"


def reload(node):
    """Run the unit's ExecReload for this node as systemd would, and return its exit code."""
    [line] = re.findall(r"(?m)^ExecReload=(.*)", (DEPLOY / "systemd/neumann.service").read_text())
    words = [word.replace("$$", "$").replace("/opt/neumann/bin", str(BIN)) for word in shlex.split(line)]
    return run(words, {"NEUMANN_CONFIG": str(node.config), "MAINPID": str(node.process.pid)}).code


def accepts(node, token):
    return run(["curl", "-sf", "--oauth2-bearer", token, f"{node.admin_url}/admin/status"]).code == 0


@pytest.mark.costly("a leak")
def test_a_reload_applies_a_replaced_token_and_reports_a_refusal(tmp_path):
    """Bug: the node refused the reload's new token, and kept accepting the old one."""
    programs.require("curl")
    token_file = tmp_path / "token"
    token_file.write_text(OLD_TOKEN)
    with Cluster(
        tmp_path, ("n1",), {"security": {"token_file": str(token_file)}}, is_closed=False
    ) as cluster:
        node = cluster["n1"]
        node.start("--bootstrap")
        wait_until(lambda: accepts(node, OLD_TOKEN), "the node responds", every_s=0.2)

        # The reload applies a new token.
        token_file.write_text(NEW_TOKEN)
        assert reload(node) == 0
        assert accepts(node, NEW_TOKEN)
        assert not accepts(node, OLD_TOKEN)

        # It fails on an invalid configuration, and the node keeps its token.
        node.config.write_text(node.config.read_text() + "unknown = 1\n")
        assert reload(node) != 0
        assert accepts(node, NEW_TOKEN)
        assert not accepts(node, OLD_TOKEN)
