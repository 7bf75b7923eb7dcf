"""An upgrade in place: pip replaces the files of a running release, which is restarted only later.

Until then, the old process starts helpers and node processes of this release, exchanges pickled jobs with
them, and finds this release's modules when it imports one for the first time.
"""

import io
import json
import os
import pickle
import shutil
import signal
import sys

import pytest

import neumann
import neumann.sync
from neumann.config import BackupConfig, Config
from neumann.node.protection.helper_jobs import _RequestUnpickler
from tests.procedures.old_process import field_names
from tests.procedures.releases import ROOT, check_out, metric, version_of
from tests.support.apps import App, node_pid, until
from tests.support.cluster import BIN, Cluster, must, run


@pytest.fixture(params=["0.3.0", "0.4.0"])
def old(request, tmp_path):
    (tmp_path / "site-packages").mkdir()
    return check_out(tmp_path / "site-packages", request.param)


def run_in(release, script):
    script = f"from tests.procedures import old_process\n{script}"
    return must([sys.executable, "-P", "-c", script], {"PYTHONPATH": f"{release.directory}:{ROOT}"})


def replace_files(release):
    shutil.rmtree(release.directory / "neumann")
    shutil.copytree(ROOT / "neumann", release.directory / "neumann")


def restored_rows(repository, data, **options):
    neumann.Repository(repository, **options).restore(data, until="latest")
    with neumann.sync.open(data) as db:
        return {row.key: row.value for row in db.scan("t")}


def test_pickled_jobs_results_and_public_values_load(old):
    """Most of them are pickled by position, so a new field could silently get the value of another one."""
    samples = json.loads(run_in(old, "old_process.print_pickles()"))
    assert {"Config", "Expiry", "Row"} <= {path.rpartition(".")[2] for _, path, _, _ in samples}
    for group, path, names, pickled in samples:
        unpickler = _RequestUnpickler if group == "requests" else pickle.Unpickler
        value = unpickler(io.BytesIO(bytes.fromhex(pickled))).load()
        kind = type(value)
        assert [getattr(value, name) for name in names] == names, path
        assert all(hasattr(value, name) for name in field_names(kind)), path
        if group == "results":  # The earlier release loads these from a helper of this one.
            assert (f"{kind.__module__}.{kind.__name__}", field_names(kind)) == (path, names)


def test_a_pickled_configuration_keeps_its_values(old):
    script = """
import pickle
from neumann.config import BackupConfig, Config
print(pickle.dumps(Config(backup=BackupConfig(protect="/repository", keep_min=3))).hex())
"""
    pickled = run_in(old, script)
    assert pickle.loads(bytes.fromhex(pickled)) == Config(
        backup=BackupConfig(protect="/repository", keep_min=3)
    )


def test_a_server_takes_snapshots_and_encrypted_backups(tmp_path, old):
    """It becomes protected only afterwards, so it loads the encryption late, as a new leader does."""
    repository, key_file = tmp_path / "repository", tmp_path / "key"
    repository.mkdir()
    must([BIN / "neumann-admin", "key-create", key_file])
    with Cluster(tmp_path, ids=["n1"]) as cluster:
        cluster.start("--bootstrap", launcher=old.launcher)
        node = cluster["n1"]
        node.must_request("PUT", "/kv/t/before", 0)
        replace_files(old)

        for number in range(9):  # enough table files for a merge
            node.must_request("PUT", f"/kv/t/{number}", number)
            node.must_request("POST", "/admin/snapshot")
        until(lambda: float(metric(node, r"neumann_compaction_seconds_count (.*)")), "a merge")
        backup = {"protect": str(repository), "encryption_key_file": str(key_file)}
        node.write_config({node.id: node.address}, {"backup": backup})
        node.must_request("POST", "/admin/reload")
        until(lambda: "expire: 0 files deleted" in node.log.read_text(), "a backup was verified and expired")
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "SAFE")
        listing = node.must_request("GET", "/admin/backups")
        assert len(listing["backups"]) == 1 and not listing["wrong"]
        assert version_of(node) == old.version and "Traceback" not in node.log.read_text()

        node.stop()
        cluster.start(launcher=old.launcher)
        assert version_of(node) == neumann.__version__
        node.must_request("PUT", "/kv/t/after", 1)
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "SAFE")
    rows = restored_rows(repository, tmp_path / "restored", encryption_key_file=key_file)
    assert rows == {"before": 0, "after": 1} | {str(number): number for number in range(9)}


def test_an_application_keeps_its_protected_store(tmp_path, old):
    data, repository, log = tmp_path / "data", tmp_path / "repository", tmp_path / "log"
    repository.mkdir()
    before = f"""
import logging, sys
sys.path.insert(0, {str(old.directory)!r})
logging.basicConfig(filename={str(log)!r}, level=logging.INFO)
"""
    with App(data, before=before, protect=repository, backup_every=0).opened() as app:
        app("db.put('t', 'before', 0)")
        old_pid = node_pid(data)
        assert "backup-create" not in log.read_text()
        replace_files(old)

        app("db.put('t', 'replaced', 1)")
        app("db._run(db._store._operation('backup_now', {}))")
        until(lambda: "expire: 0 files deleted" in log.read_text(), "a backup was verified and expired")
        until(lambda: app("db.status().verdict") == "SAFE", "SAFE")
        assert run([BIN / "neumann-admin", "status", "--data-dir", data]).code != 0
        assert app("db.get('t', 'replaced').value") == 1 and node_pid(data) == old_pid

        os.kill(old_pid, signal.SIGKILL)
        app("db.put('t', 'restarted', 2)")
        assert node_pid(data) != old_pid and app("neumann.__version__") == old.version
        until(lambda: app("db.status().verdict") == "SAFE", "SAFE")
        must([BIN / "neumann-admin", "status", "--data-dir", data])
        app("db.close()")
    assert restored_rows(repository, tmp_path / "restored") == {"before": 0, "replaced": 1, "restarted": 2}


def test_a_node_without_a_leader_can_check_its_state(tmp_path, old):
    """If this job failed, the node would report its intact state as corrupt."""
    with neumann.sync.open(tmp_path / "data") as db:
        db.put("t", "k", 1)
    script = f"""
import asyncio, shutil
from neumann.env.jobs import RealJobs
from neumann.{"recovery" if old.version == "0.3.0" else "restore"}.init_cluster import CHECK
shutil.rmtree({str(old.directory / "neumann")!r})
shutil.copytree({str(ROOT / "neumann")!r}, {str(old.directory / "neumann")!r})
print(asyncio.run(RealJobs().run(CHECK, {{"data_dir": {str(tmp_path / "data")!r}}}, is_idle=True)))
"""
    assert run_in(old, script) == "{}\n"


_BACKENDS = ["backends.ssh", "backends.s3", "backends.encrypted", "backends.keys"]
_LATE_IN_BOTH = [
    "client",
    "client.backup",
    "embedded",
    "errors",
    "past",
    "repository",
    "server.admin",
    "sync",
]
_LATE_IN_0_4_0 = [
    "contrib.apscheduler",
    "contrib.django",
    "embedded.options",
    "embedded.sharing",
    "env.child",
    "env.command",
    "env.io_thread",
    "env.jobs",
    "env.local",
    "env.lock",
    "env.net",
    "env.threads",
    "env.tls",
]
_MAY_MIX = {"backends", "config", "env", "errors", "format", "pickling", "progress", "remedy"}
"""These hold none of the logic of a store, a backup or a restore."""


@pytest.mark.parametrize(
    "loaded",
    [
        "neumann",
        "neumann.client",
        "neumann.embedded",
        "neumann.sync",
        "neumann.repository",
        "neumann.cli.server",
    ],
)
def test_a_late_import_works_or_is_refused_clearly(old, loaded):
    """The result of an import depends on the modules that the process had loaded before the upgrade."""
    late = repr(_LATE_IN_BOTH)
    if old.version == "0.4.0":
        late += f" + {_LATE_IN_0_4_0} + list(neumann._EXPORTS)"
    if loaded in ("neumann.repository", "neumann.cli.server"):
        late += f" + {_BACKENDS}"
    script = f"import {loaded}; old_process.print_late_imports({str(ROOT / 'neumann')!r}, {late})"
    problems = {}
    for module, error, new_modules in map(json.loads, run_in(old, script).splitlines()):
        is_refused = error.startswith(f"ModuleNotFoundError: neumann {old.version}")
        if error and (module in _BACKENDS or not is_refused):
            problems[module] = error
        elif not error and (mixed := {name.split(".")[1] for name in new_modules} - _MAY_MIX):
            problems[module] = mixed
    assert not problems
