"""`timeline-retire` discards only the writes of the timelines that it names.

Each restore starts a new timeline, which is a branch of the history. Two timelines conflict if one has writes
that the newest lacks, and `latest` is then refused. An operator ends the conflict by retiring one side, which
writes a `*.retired` marker. The refusal prints the commands for that, and `run_admin_process` runs them.
"""

import io
import re
import shlex
import time
from pathlib import Path

import pytest

import neumann
from neumann.backup.files import retire
from neumann.backup.files.access import opened
from neumann.backup.files.probe_cache import LogEnd, record_end
from neumann.backup.restore.automatic_restore import restore_latest
from neumann.config import BackupConfig, Config, NodeConfig
from neumann.env.disk import RealDisk
from neumann.errors import BeyondArchive, RefusedByState, WrongHistory
from neumann.format import claim
from tests.embedded.driving import run_admin_process
from tests.support.cli import run_admin
from tests.support.histories import Cluster

pytestmark = pytest.mark.integration


class Runs:
    """Runs of one application that share a repository. Each run has a name and its own timeline.

    The run "first" exists from the start. Each later one restores `latest`, and writes a row whose key is its
    name. A run is a `Cluster`, which writes log and snapshots without running a node.
    """

    def __init__(self, root, *, is_first_killed=False):
        self.root = root
        self.repo = neumann.Repository(root / "repo")
        self.wal = root / "repo/wal"
        self.clusters = {"first": Cluster.fresh(RealDisk(), str(root), archive=str(self.wal))}
        self.write("first", "first")

        if is_first_killed:  # It left only its claim of the repository and its history file.
            history = self.clusters["first"].manifest.history
            with opened(self.repo.location, "") as (_, files):
                files.write(
                    "records/claim/owner", claim.encode(claim.RepositoryClaim(history, is_first_start=True))
                )
            for segment in self.wal.glob("*.wal"):
                segment.unlink()
        else:
            self.back_up("first")

    def back_up(self, name):
        self.clusters[name].snapshot(f"{self.repo.location}/snapshots")
        self._record_stop(name)

    def start(self, name, *, writes=True, is_automatic=False):
        """Restore `latest` into a new run, by hand or as a node does at its start, and archive its log."""
        if is_automatic:
            config = Config(
                node=NodeConfig(id="n1", data_dir=str(self.root / name)),
                backup=BackupConfig(protect=self.repo.location),
            )
            with opened(self.repo.location, "") as (env, _):
                restore_latest(env, config)
        else:
            self.repo.restore(self.root / name, node_id="n1", until="latest")

        cluster = self.clusters[name] = Cluster.restored(self.clusters["first"], str(self.root / name), {})
        cluster.wall_ns = cluster.manifest.history.records[-1].time_ns
        if writes:
            cluster.put(name, 1)
        cluster.seal()
        self._record_stop(name)

    def write(self, name, key):
        """Let the run `name` write and archive a row with this key."""
        self.clusters[name].put(key, 1)
        self.clusters[name].seal()
        self._record_stop(name)

    def _record_stop(self, name):
        """Record a clean stop at the end of a run's log, so that a retirement need not watch that log."""
        if name != "first":  # The log of the first run is years old.
            last = self.clusters[name].frames[-1]
            with opened(self.repo.location, "") as (_, files):
                record_end(files, self.timeline(name), LogEnd(last.last, last.time_ns))

    def timeline(self, name):
        return self.clusters[name].manifest.history.timeline

    def retire(self, *names):
        with opened(self.repo.location, "") as (_, files):
            retire.retire(files, [str(self.timeline(name)) for name in names], time.time_ns())

    def markers(self):
        return sorted(self.wal.glob("*.retired"))

    def latest_keys(self):
        """Return the keys that a restore of `latest` gives."""
        with self.repo.open_at("latest") as past:
            return {row.key for row in past.scan("t")}

    def printed_commands(self):
        """Assert that `latest` is refused as a conflict, and return the commands that the error prints."""
        with pytest.raises(WrongHistory) as conflict:
            self.latest_keys()
        return commands_in(conflict.value.remedy)


def commands_in(remedy):
    """Return the arguments of each `timeline-retire` command in the remedy of an error."""
    return [shlex.split(command) for command in re.findall(r"neumann-admin (timeline-retire [^;]+)", remedy)]


@pytest.fixture
def runs(tmp_path):
    return Runs(tmp_path)


@pytest.fixture
def overlap(runs):
    """Runs in conflict: "old" wrote the row "late" after "new" had been restored from it."""
    runs.start("old")
    runs.start("new")
    runs.write("old", "late")
    return runs


@pytest.mark.parametrize(("keeps_old", "row"), [(True, "late"), (False, "new")])
def test_the_second_of_two_printed_commands_is_refused(overlap, keeps_old, row):
    keep_old, keep_new = overlap.printed_commands()
    first, second = (keep_old, keep_new) if keeps_old else (keep_new, keep_old)

    assert run_admin_process(*first).code == 0
    assert run_admin_process(*second).code == RefusedByState.exit_code
    assert run_admin_process(*first).code == 0
    assert overlap.latest_keys() == {"first", "old", row}


def retire_on_a_terminal(runs, monkeypatch, typed, *words):
    class Terminal(io.TextIOWrapper):
        def isatty(self):
            return True

    with monkeypatch.context() as patch:
        patch.setattr(io, "TextIOWrapper", Terminal)
        command = ("timeline-retire", "--repo", runs.repo.location, *words)
        return run_admin(command, {}, monkeypatch, stdin=typed)


@pytest.mark.parametrize(
    ("names", "rows"),
    [
        pytest.param(["old"], 2, id="the other side has its first row"),
        pytest.param(["new"], 1),
        pytest.param(["old", "new"], 4, id="the row that they share counts once"),
        pytest.param(["first"], 0, id="an ancestor's log stays"),
    ],
)
def test_a_terminal_is_asked_with_the_rows_that_latest_loses(overlap, monkeypatch, names, rows):
    """Bug: a pasted command discarded writes without a question or a count."""
    overlap.write("old", "later")
    timelines = [str(overlap.timeline(name)) for name in names]

    declined = retire_on_a_terminal(overlap, monkeypatch, b"n\n", *timelines)

    assert declined.code != 0
    assert not overlap.markers()
    assert re.findall(r"(\d+) rows? written", declined.err) == ([str(rows)] if rows else [])


@pytest.mark.parametrize(("answer", "flags"), [(b"y\n", []), (b"", ["--yes"])])
def test_a_confirmed_retirement_is_written(overlap, monkeypatch, answer, flags):
    assert retire_on_a_terminal(overlap, monkeypatch, answer, str(overlap.timeline("new")), *flags).code == 0
    assert overlap.latest_keys() == {"first", "old", "late"}


def test_the_refusal_offers_to_change_sides_and_then_to_discard_both(overlap):
    overlap.retire("new")
    with pytest.raises(RefusedByState) as refused:
        overlap.retire("old")
    undo, both = commands_in(refused.value.remedy)

    # The first command reinstates "new", so that "old" can be retired.
    assert run_admin_process(*undo).code == 0
    overlap.retire("old")
    assert overlap.latest_keys() == {"first", "old", "new"}

    assert run_admin_process(*both).code == 0
    assert overlap.latest_keys() == {"first"}


def test_two_stray_runs_are_retired_together(overlap):
    overlap.retire("old", "new")
    assert overlap.latest_keys() == {"first"}


def test_runs_that_share_no_write_are_retired_one_by_one(runs):
    runs.start("idle", writes=False)
    runs.start("stray")

    runs.retire("stray")
    runs.retire("idle")
    assert runs.latest_keys() == {"first"}


@pytest.mark.parametrize(("retired", "rows"), [(["new"], {"old", "late"}), (["old", "new"], set())])
def test_latest_needs_no_backup_of_its_own_after_a_killed_first_start(tmp_path, retired, rows):
    runs = Runs(tmp_path, is_first_killed=True)
    runs.start("old", is_automatic=True)
    runs.start("new")
    runs.write("old", "late")
    runs.back_up("new")

    runs.retire(*retired)
    assert runs.latest_keys() == rows


def test_a_retired_first_timeline_without_log_is_not_taken_for_empty(tmp_path):
    runs = Runs(tmp_path, is_first_killed=True)
    runs.start("next", is_automatic=True)
    runs.back_up("next")
    runs.retire("first")

    first = str(runs.timeline("first"))
    with pytest.raises(BeyondArchive):
        runs.repo.restore(tmp_path / "past", node_id="n1", until="latest", timeline=first)


@pytest.mark.parametrize(
    "damage", [Path.unlink, lambda path: path.write_bytes(b"garbage")], ids=["missing", "corrupt"]
)
def test_log_that_cannot_be_read_may_hold_shared_writes(overlap, damage):
    overlap.retire("new")
    damage(min(overlap.wal.glob(f"{overlap.timeline('old').counter:08}-*.wal")))

    with pytest.raises(RefusedByState):
        overlap.retire("old")
    assert len(overlap.markers()) == 1


def test_a_printed_command_names_the_retired_timelines_whose_writes_it_drops(overlap):
    overlap.retire("new")
    overlap.write("first", "forgotten")

    keep_first, _ = overlap.printed_commands()
    assert run_admin_process(*keep_first).code == 0
    assert overlap.latest_keys() == {"first", "forgotten"}


def test_a_command_that_is_refused_in_part_changes_nothing(overlap):
    with pytest.raises(RefusedByState):
        overlap.retire("new", "old", "first")

    # There is no timeline "99-", so the valid one is neither retired nor reinstated.
    new = str(overlap.timeline("new"))
    command = ("timeline-retire", "--repo", overlap.repo.location)
    assert run_admin_process(*command, new, "99-").code == WrongHistory.exit_code
    assert not overlap.markers()

    overlap.retire("new")
    assert run_admin_process(*command, "--undo", new, "99-").code == WrongHistory.exit_code
    assert overlap.markers()


def test_a_command_takes_its_marker_back_if_a_concurrent_one_retired_the_other_side(overlap, monkeypatch):
    with opened(overlap.repo.location, "") as (_, files):
        write = files.write

        def write_after_the_other_command(path, data):
            overlap.retire("new")
            write(path, data)

        monkeypatch.setattr(files, "write", write_after_the_other_command)
        with pytest.raises(RefusedByState):
            retire.retire(files, [str(overlap.timeline("old"))], time.time_ns())

    assert overlap.latest_keys() == {"first", "old", "late"}


def test_a_copy_does_not_retire_both_sides_after_a_change_of_sides(overlap, tmp_path):
    target = neumann.Repository(tmp_path / "offsite")
    (tmp_path / "offsite").mkdir()

    def latest_keys_at_target():
        with target.open_at("latest") as past:
            return {row.key for row in past.scan("t")}

    overlap.retire("new")
    assert overlap.repo.copy_to(target).ok

    # The operator changes sides at the source. The copy reports that, and the target keeps its side.
    overlap.markers()[0].unlink()
    overlap.retire("old")
    [problem] = overlap.repo.copy_to(target).problems
    assert latest_keys_at_target() == {"first", "old", "late"}

    # The printed command lets the target follow.
    [undo] = commands_in(problem.remedy)
    assert run_admin_process(*undo).code == 0
    assert overlap.repo.copy_to(target).ok
    assert latest_keys_at_target() == {"first", "old", "new"}
