"""`restore_if_missing` with `peers`."""

import contextlib
import shutil

import neumann.sync
from tests.support.ports import free_ports


def test_a_cluster_that_has_lost_all_directories_restores_itself(tmp_path):
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
    settings = {"peers": peers, "protect": tmp_path / "backups", "restore_if_missing": True, "wait_s": 0}
    for expected in ([], ["kept"]):
        with contextlib.ExitStack() as stack:
            stores = [
                stack.enter_context(
                    neumann.sync.open(tmp_path / name, node_id=name, listen=address, **settings)
                )
                for name, address in peers.items()
            ]
            for db in stores:
                db.ready(120)
                assert [row.value for row in db.scan("t")] == expected
            db.put("t", "k", "kept")
            db.wait_protected(timeout_s=120)
        for name in peers:
            shutil.rmtree(tmp_path / name)
