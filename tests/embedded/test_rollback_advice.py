"""An embedded cluster that was rolled back in the wrong way gets advice that an application can follow.

Bug: the advice named /health and `reload`, which an application lacks. After the restore of every member, its
only step was a `rejoin` that was refused.
"""

import shlex
from contextlib import ExitStack

import pytest

import neumann.sync
from neumann.backup.archive.other_log import own_archive
from neumann.backup.archive.writer import own_repository
from neumann.format.ids import Timeline
from neumann.format.status import Problem
from neumann.node.discovery import diagnosis, fencing_advice
from neumann.node.protection.copy_directory import loss_remedy
from neumann.node.replica.files.space import lower_the_reserve
from neumann.remedy import NO_FLAGS, NodeFlags, using_flags
from tests.embedded.driving import run_admin_process
from tests.support.apps import cluster_settings
from tests.support.cluster import must
from tests.support.polling import wait_until
from tests.support.repositories import created

SILENT_PEER = {"b": Problem(diagnosis.SILENT, "b does not respond", "start b")}
REMEDIES = {
    "other timeline": lambda: diagnosis.of_other_timeline({"b": False}).remedy,
    "restored member": lambda: diagnosis.of_restored_member("b", Timeline(2, 0), "a=10.0.0.1:7878").remedy,
    "unreachable successor": lambda: fencing_advice.to_reach_successor(SILENT_PEER, {"b": "10.0.0.2:1"})[0],
    "new repository": own_repository,
    "new archive": own_archive,
    "lost log": lambda: loss_remedy("backups"),
    "full disk": lower_the_reserve,
}


def is_for_servers(remedy):
    return "/health" in remedy or "reload" in remedy


@pytest.mark.parametrize("build", REMEDIES.values(), ids=REMEDIES)
def test_only_a_server_is_sent_to_health_or_reload(build):
    with using_flags(NO_FLAGS):
        assert is_for_servers(build())
    with using_flags(NodeFlags(data_dir="data", socket_dir="data")):
        assert not is_for_servers(build())


@pytest.mark.release("procedures")
@pytest.mark.parametrize(
    ("restored", "way"), [("a", "rejoin"), ("abc", "move")], ids=["one is restored", "all are restored"]
)
def test_the_advice_of_the_fenced_members_completes_the_rollback(tmp_path, caplog, restored, way):
    settings = cluster_settings(*"abc")
    repository = created(tmp_path / "backups")
    stores = {}

    def start(names):
        for name in names:
            store = neumann.sync.open(tmp_path / name, protect=repository, wait_s=0, **settings[name])
            stores[name] = stack.enter_context(store)

    def advice_of_two_fenced_members():
        remedies = {name: db.status().remedy for name, db in stores.items()}
        assert not any(map(is_for_servers, remedies.values())), remedies
        fenced = {
            name: text for name, text in remedies.items() if f"rejoin --data-dir {tmp_path / name}" in text
        }
        return fenced if len(fenced) == 2 and all("to overturn" in text for text in fenced.values()) else None

    with ExitStack() as stack:
        start("abc")
        db = stores["a"]
        db.ready(60)
        wait_until(lambda: [m.role != "learner" for m in db.status().members] == [True] * 3, "three voters")
        db.put("t", "k", "good")
        db.restore_point("before")
        db.put("t", "k", "bad")
        db.wait_protected()
        stack.close()

        # The restore says what to do with the other members, and the operator ignores that.
        for name in restored:
            neumann.Repository(repository).restore(tmp_path / name, until="before")
        assert any(record.args == (str(tmp_path / "a"), "b, c") for record in caplog.records)
        start("abc")

        for name, remedy in wait_until(advice_of_two_fenced_members, "two members are fenced").items():
            accept, _ = remedy.split("to overturn")
            if way == "rejoin":
                command = accept.split("neumann-admin ")[1].split(";")[0]
                assert run_admin_process(*shlex.split(command), "--yes").code == 0
                assert f"restart the application on {name}" in accept
                stores[name].close()
            else:
                assert f"move the contents of {tmp_path / name} away" in accept
                stores[name].close()
                must(["env", "-C", tmp_path, "sh", "-ec", f"mkdir {name}.old; mv {name}/* {name}.old"])
            start(name)

        for db in stores.values():
            db.ready(60)
            assert db.get("t", "k").value == "good"
