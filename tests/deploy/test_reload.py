"""The unit's ExecReload beside a real node. The campaign `hosts` has systemd run it."""

import re
import shlex

import pytest

from tests.deploy import DEPLOY
from tests.support import programs
from tests.support.cluster import BIN, Cluster, run
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

LEAKED, FRESH = "leaked-0123456789", "fresh-01234567890"


def reload(node):
    [line] = re.findall(r"(?m)^ExecReload=(.*)", (DEPLOY / "systemd/neumann.service").read_text())
    words = [word.replace("$$", "$").replace("/opt/neumann/bin", str(BIN)) for word in shlex.split(line)]
    return run(words, {"NEUMANN_CONFIG": str(node.config), "MAINPID": str(node.process.pid)}).code


def accepts(node, token):
    return run(["curl", "-sf", "--oauth2-bearer", token, f"{node.admin_url}/admin/status"]).code == 0


def test_a_reload_applies_a_replaced_token_and_reports_a_refusal(tmp_path):
    """Bug: the node refused the reload's new token, and kept accepting the old one."""
    programs.require("curl")
    token = tmp_path / "token"
    token.write_text(LEAKED)
    with Cluster(tmp_path, ("n1",), {"security": {"token_file": str(token)}}, is_closed=False) as cluster:
        node = cluster["n1"]
        node.start("--bootstrap")
        wait_until(lambda: accepts(node, LEAKED), "the node responds", every_s=0.2)

        token.write_text(FRESH)
        assert reload(node) == 0
        assert accepts(node, FRESH)
        assert not accepts(node, LEAKED)

        node.config.write_text(node.config.read_text() + "unknown = 1\n")
        assert reload(node) != 0
        assert accepts(node, FRESH)
        assert not accepts(node, LEAKED)
