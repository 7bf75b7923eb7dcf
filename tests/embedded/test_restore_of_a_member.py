"""With --data-dir alone, `restore` and `init-cluster` ask the other members of an embedded cluster.

Bug: they asked nobody, and began a new timeline beside a serving majority.
"""

import os
import re
import shlex
import shutil
from contextlib import ExitStack

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.errors import InUse
from neumann.storage.store.manifests import load_newest
from tests.support.cli import run_admin
from tests.support.cluster import BIN, must
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

RESTORE = "restore", "--repo", "repo", "--until", "latest"
INIT = "init-cluster", "--bootstrap", "--new-timeline"


@pytest.mark.parametrize("tls", [True, pytest.param(False, marks=pytest.mark.release("procedures"))])
def test_only_a_copy_of_a_running_member_is_replaced_beside_its_cluster(tmp_path, monkeypatch, tls):
    monkeypatch.chdir(tmp_path)
    created("repo")
    if tls:  # The machine also has a server, whose configuration says nothing about the members.
        [port] = free_ports(1)
        (tmp_path / "server.toml").write_text(
            f'[node]\nid = "server"\ndata_dir = "{tmp_path}/server"\nlisten = "127.0.0.1:{port}"\n'
        )
        monkeypatch.setattr("neumann.cli.settings.DEFAULT_PATH", str(tmp_path / "server.toml"))
    peers = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}

    def admin(*words):
        return run_admin(words, {}, monkeypatch)

    def open_member(name):
        files = {"tls_ca_file": "ca.pem", "tls_cert_file": f"{name}.pem", "tls_key_file": f"{name}.key"}
        security = {"tls": "require", **{key: f"keys/{file}" for key, file in files.items()}} if tls else {}
        settings = {"node_id": name, "listen": peers[name], "peers": peers, "protect": "repo", "wait_s": 0}
        return stack.enter_context(neumann.sync.open(name, **settings, **security))

    def is_safe():
        return admin("status", "--data-dir", "n1").code == 0

    assert admin("cert-create", "--dir", "keys", *(f"{name}=127.0.0.1" for name in peers)).code == 0
    with ExitStack() as stack:
        n1, n2, n3 = map(open_member, peers)
        n1.ready(wait_s=60)
        n1.put("t", "k", 1)
        n1.wait_protected(timeout_s=60)
        wait_until(is_safe, "three voters", 90)

        # While n3 is stopped, its directory and the copies of it are refused, also with its address.
        n3.close()
        n1.put("t", "k", 1)  # This waits for a leader.
        wait_until(lambda: admin("status", "--data-dir", "n1").code == 1, "DEGRADED", 60)
        copies = {"restored": RESTORE, "initialized": INIT}
        for copy, command in copies.items():
            shutil.copytree("n3", copy)
            for options in (["n3"], ["n3", "--advertise", peers["n3"]], [copy]):
                refused = admin(*command, "--data-dir", *options)
                assert refused.code == InUse.exit_code, refused
                assert "--to" in refused.err
                assert "--as-new-cluster" in refused.err
        assert not os.path.exists("n3/aside")

        # Once n3 runs, a copy is recognized. It gets no step that harms the cluster, nor n3's address.
        n3 = open_member("n3")
        n3.ready(wait_s=60)
        assert admin(*RESTORE, "--data-dir", "n3").code == InUse.exit_code
        # Bug: with --make-latest, the copy wrote its timeline into the cluster's repository.
        assert admin(*RESTORE, "--data-dir", "restored", "--make-latest").code == InUse.exit_code
        for copy, command in copies.items():
            accepted = admin(*command, "--data-dir", copy, "--quiet")
            assert accepted.code == 0, accepted
            assert "n3 runs in another directory" in accepted.err
            assert re.findall(r"neumann-admin (\S+)", accepted.out) == ["tables"]
            [member] = load_newest(RealDisk(), f"{copy}/store").configuration.members
            assert member.address != peers["n3"]

        # With all members stopped, the restore proceeds, and its steps bring the cluster back.
        for member in (n1, n2, n3):
            member.close()
        restored = admin(*RESTORE, "--data-dir", "n1", "--start-paused")
        rejoin, *commands = re.findall("neumann-admin .*", restored.out)
        for name in ("n2", "n3"):
            assert admin(*shlex.split(rejoin.replace("DIR", name))[1:], "--yes").code == 0
        *_, db = map(open_member, peers)
        db.ready(wait_s=60)
        for command in commands:
            must(["bash", "-c", command], {"PATH": f"{BIN}:{os.environ['PATH']}"})

        assert db.get("t", "k").value == 1
        db.put("t", "k", 2)
