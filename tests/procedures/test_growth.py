"""Follows "Grow a single node" of docs/guides/deploy.md, with the addresses that the page uses.

`lan` gives each of the three machines its own network namespace, so that these addresses are real.
"""

import re
import shlex

import pytest

from neumann.errors import RefusedByState
from tests.support.cluster import BIN, must, run
from tests.support.lan import lan
from tests.support.pages import DOCS, blocks
from tests.support.process import Process
from tests.support.site import dialogue, pattern

pytestmark = pytest.mark.integration

ADDRESSES = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}


class Machine:
    """One node's machine. `inside` is the command prefix that runs a program in its network namespace."""

    def __init__(self, name, root, inside):
        self.name = name
        self.root = root
        self.inside = inside
        self.config = root / f"{name}.toml"
        self.process = None

    def configure(self, *lines):
        """Write the configuration file, with these further lines after the node's id and directory."""
        node = f'[node]\nid = "{self.name}"\ndata_dir = "{self.root / self.name}"'
        self.config.write_text("\n".join([node, *lines, "[raft]\nelection_timeout_ms = 3000"]))

    def configure_for_network(self, peers=""):
        """Listen on the machine's address with TLS. `peers` is the line with that setting, if any."""
        secrets = self.root / "secrets"
        self.configure(
            f'listen = "{ADDRESSES[self.name]}:7878"',
            peers,
            '[security]\ntls = "require"',
            f'tls_ca_file = "{secrets}/ca.pem"',
            f'tls_cert_file = "{secrets / self.name}.pem"',
            f'tls_key_file = "{secrets / self.name}.key"',
        )

    def systemctl(self, action):
        """Emulate `systemctl start`, `stop` or `restart` for the node."""
        if self.process is not None:
            self.process.stop()
            self.process = None
        if action != "stop":
            command = [*self.inside, BIN / "neumann", "--config", self.config]
            self.process = Process(self.name, command, self.root / f"{self.name}.log")

    def admin(self, *words, code=0):
        """Run neumann-admin on the machine, and assert its exit code."""
        ended = run([*self.inside, BIN / "neumann-admin", *words], {"NEUMANN_CONFIG": str(self.config)})
        assert ended.code == code, (self.name, words, ended)
        return ended


@pytest.fixture
def machines(tmp_path):
    with lan(ADDRESSES) as inside:
        machines = {name: Machine(name, tmp_path, inside[name]) for name in ADDRESSES}
        yield machines
        for machine in machines.values():
            machine.systemctl("stop")


def follow(machines, block):
    """Run a block's commands. Compare each neumann-admin's output with the page, and return the last one."""
    for typed in dialogue(block):
        program, *words = shlex.split(typed.command)
        for name in typed.machines:
            if program == "systemctl":
                machines[name].systemctl(words[0])
            else:
                output = machines[name].admin(*words).out
                assert pattern(typed.printed).fullmatch(output), output
    return output


@pytest.mark.release("procedures")
@pytest.mark.timeout(300)
def test_a_node_on_loopback_grows_to_three_machines_and_shrinks(machines, tmp_path):
    """Bug: no node could join, and the first one was DOWN after its restart."""
    page = blocks(DOCS / "guides/deploy.md")
    add, join, remove, restart = (block for block in page if block.section == "Grow a single node")

    # One node starts with the default address, on loopback.
    first = machines["n1"]
    first.configure()
    first.admin("init-cluster", "--bootstrap", "--allow-empty")
    first.systemctl("start")
    hosts = [f"{name}={address}" for name, address in ADDRESSES.items()]
    must([BIN / "neumann-admin", "cert-create", "--dir", tmp_path / "secrets", *hosts])
    first.admin("status", "--wait", "60")
    first.admin("put", "t", "before", "1")

    # It refuses a member on another machine, accepts one on its own, and warns about an unknown host.
    first.admin("member-add", "n2=10.0.0.2:7878", code=RefusedByState.exit_code)
    assert not first.admin("member-add", "beside=10.0.0.1:7879").err
    first.admin("member-remove", "beside")
    assert "listen" in first.admin("member-add", "n2=unknown.invalid:7878").err
    first.admin("member-remove", "n2")

    # Grow to three machines.
    first.configure_for_network()
    [peers] = re.findall(r"peers = \[.*\]", follow(machines, add))
    for machine in machines.values():
        machine.configure_for_network(peers)
    follow(machines, join)
    machines["n3"].admin("put", "t", "between", "2")

    # Shrink to one node on loopback, which keeps both rows.
    follow(machines, remove)
    first.configure()
    follow(machines, restart)
    assert [first.admin("get", "t", key).json for key in ("before", "between")] == [1, 2]
