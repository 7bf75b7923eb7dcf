"""Each program of applications.md and without-a-volume.md, under the command that its first line names."""

from __future__ import annotations

import shutil
import sys

import pytest
import yaml

import neumann.sync
from tests.embedded.web_instance import Instance
from tests.procedures.readme import dialogue
from tests.support.cluster import BIN, must, run
from tests.support.pages import DOCS, blocks
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration

PAGES = DOCS / "guides/applications.md", DOCS / "guides/without-a-volume.md"
BLOCKS = {block.section: block.text for page in PAGES for block in blocks(page) if block.language == "python"}
SERVERS = {
    "FastAPI": "--port {port}",
    "Flask": "--bind 127.0.0.1:{port}",
    "Django": "--bind 127.0.0.1:{port}",
}
JOB = "A job in a container"
MOVE = "Start a fresh repository"
DOWNTIME = "Shorten the downtime"
PATH = f"PATH={BIN}:/usr/bin:/bin"


def install(section, directory):
    """Write the section's file, and return its command."""
    name, command = BLOCKS[section].splitlines()[0].removeprefix("# ").split(": ")
    (directory / name).write_text(BLOCKS[section])
    return command


def test_every_section_has_a_test():
    in_test_projects = "Notebooks and Streamlit"
    assert set(BLOCKS) == {*SERVERS, JOB, MOVE, DOWNTIME, "Testing with pytest", in_test_projects}


@pytest.mark.parametrize("section", SERVERS)
def test_a_web_application(section, tmp_path):
    method = "POST"
    if section == "Django":
        must(["env", "-C", tmp_path, sys.executable, "-m", "django", "startproject", "mysite", "."])
        method = "GET"  # A POST would need a CSRF token.
    command = f"{install(section, tmp_path)} {SERVERS[section]}"
    with Instance(tmp_path / "data", command, {"HOME": str(tmp_path)}) as app:
        app.start()
        first = wait_until(lambda: app.request(method, "/visits"), "it responds", 120)
        assert [app.request(method, "/visits") for _ in range(5)] == [first + n for n in range(1, 6)]
        app.stop()
        app.wait()
    with neumann.sync.open(app.data) as db:
        assert db.get("counters", "visits").value == first + 5


def test_a_job_continues_without_its_directory(tmp_path):
    install(JOB, tmp_path)
    session = "".join(block.text for block in blocks(PAGES[1]) if block.language == "console")
    for command, output in dialogue(session):
        assert must(["env", "-C", tmp_path, PATH, "bash", "-c", command]).strip() == output.strip()


def backup_command(language):
    """The line of a deployment script, or the command of the preStop hook."""
    [text] = [block.text for block in blocks(PAGES[1]) if block.language == language]
    if language == "sh":
        return ["sh", "-ec", text]
    [container] = yaml.safe_load(text)["spec"]["template"]["spec"]["containers"]
    return container["lifecycle"]["preStop"]["exec"]["command"]


@pytest.mark.parametrize("language", ["sh", "yaml"])
def test_a_planned_deployment_leaves_no_write_to_replay(language, tmp_path):
    repository, here = tmp_path / "backups", ["env", "-C", tmp_path, PATH]
    with neumann.sync.open(tmp_path / "data", protect=repository, backup_every=0) as db:
        revision = db.put("counters", "runs", 1)
        must([*here, *backup_command(language)])
    backups = [path.parent.name for path in repository.glob("snapshots/*-*/manifest")]
    assert max(int(backup.partition("-")[0]) for backup in backups) > revision
    shutil.rmtree(tmp_path / "data")
    failed = run([*here, *backup_command(language)])
    assert failed.err and failed.code == 0, "a failed backup must not block the stop"
    assert int(must([*here, f"BACKUPS={repository}", *install(DOWNTIME, tmp_path).split()])) == 2


def test_a_fresh_repository_keeps_the_rows_and_drops_the_history(tmp_path):
    _, script = install(JOB, tmp_path).split()
    old, new = tmp_path / "old", tmp_path / "new"

    def run_job(repository):
        output = must(["env", "-C", tmp_path, f"BACKUPS={repository}", sys.executable, script])
        shutil.rmtree(tmp_path / "data")
        return int(output)

    assert [run_job(old), run_job(old)] == [1, 2]
    new.mkdir()
    must(["env", "-C", tmp_path, PATH, *install(MOVE, tmp_path).split()[:2], old, new])
    (history,) = new.glob("wal/*.history")
    assert history.stat().st_size < max(one.stat().st_size for one in old.glob("wal/*.history"))
    assert run_job(new) == 3


def test_a_fresh_repository_fails_its_check_until_it_has_a_backup(tmp_path):
    old, new, fresh = (tmp_path / name for name in ("old", "new", "fresh"))
    with neumann.sync.open(tmp_path / "data", protect=old) as db:
        db.put("counters", "runs", 1)
    neumann.Repository(old).restore(fresh, until="latest", as_new_cluster=True)
    obstacle = new / "records/begun"
    obstacle.parent.mkdir(parents=True)
    obstacle.touch()  # a backup needs a directory of this name
    begin = [BIN / "neumann-admin", "archive-check", "--begin", "--data-dir", fresh]
    with neumann.sync.open(fresh, protect=new):
        refused = run([*begin, "--timeout", "5"])
        assert refused.code == 4, refused.err
        obstacle.unlink()
        must(begin)


def test_the_fixture(tmp_path):
    command = install("Testing with pytest", tmp_path)
    environ = ["PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", f"PYTEST_ADDOPTS=--basetemp={tmp_path}/temp"]
    must(["env", "-C", tmp_path, *environ, sys.executable, "-m", command])
