"""`neumann-admin rejoin` works on a stopped embedded member with TLS, which has no configuration file.

A rejoin discards a member's state, so that it gets the cluster's again. The command first asks the other
members, and needs the member's certificate for that.
"""

import re
import shlex
import shutil
from contextlib import ExitStack

import pytest

import neumann.sync
from neumann.errors import RefusedByState, Unavailable
from tests.embedded.driving import run_admin_process
from tests.support.polling import wait_until
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration


def printed_rejoin(db):
    """Return the arguments of the `rejoin` that this member advises, or none if it has other advice."""
    with pytest.raises(Unavailable) as refusal:
        db.ready(wait_s=0.1)
    advised = re.match("on n3[^;]*: neumann-admin (rejoin [^;]*)", refusal.value.remedy)
    return shlex.split(advised[1]) if advised else []


@pytest.mark.release("procedures")
def test_the_printed_rejoin_works_as_long_as_the_members_can_be_asked(tmp_path):
    """Bug: the command lacked --data-dir, and was refused even with it, because it had no certificate."""
    keys = tmp_path / "keys"
    peers = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    assert run_admin_process("cert-create", "--dir", keys, *(f"{name}=127.0.0.1" for name in peers)).code == 0

    def open_member(name):
        return neumann.sync.open(
            tmp_path / f"data of {name}",
            node_id=name,
            listen=peers[name],
            peers=peers,
            tls="require",
            tls_ca_file=keys / "ca.pem",
            tls_cert_file=keys / f"{name}.pem",
            tls_key_file=keys / f"{name}.key",
            wait_s=0,
        )

    with ExitStack() as stack:
        n1, n2, n3 = (stack.enter_context(open_member(name)) for name in peers)
        for member in (n1, n2, n3):
            member.ready(wait_s=60)
        n1.put("t", "k", 1)

        # n3 loses its log.
        n3.close()
        for segment in (tmp_path / "data of n3/raft/wal").iterdir():
            segment.unlink()
        with open_member("n3") as n3:
            rejoin = wait_until(lambda: printed_rejoin(n3), "n3 advises a rejoin", 60)

        # Without its key, the command cannot ask the members.
        shutil.move(keys / "n3.key", keys / "hidden")
        assert run_admin_process(*rejoin, "--yes").code == RefusedByState.exit_code
        shutil.move(keys / "hidden", keys / "n3.key")

        wait_until(lambda: run_admin_process(*rejoin, "--yes").code == 0, "the leader consents", 60)
        with open_member("n3") as n3:
            n3.ready(wait_s=60)
            assert n3.get("t", "k").value == 1

    # A stopped cluster need not be asked, so a corrupt record of the TLS settings does not matter.
    (tmp_path / "data of n3/.run/tls.json").write_text("[]")
    assert run_admin_process(*rejoin, "--yes").code == 0
