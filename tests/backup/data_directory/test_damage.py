"""The advice for a damaged data directory can be pasted, and keeps every write that the node still has.

Each test damages a file of a stopped store, does what `verify-checksums` or the store prints, and compares
the rows. The sweeps do that for each file.
"""

import json
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import neumann.sync
from neumann.backup.archive.catalog import log_end
from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, NeumannError
from neumann.format.names import Paths
from neumann.offline.tools.verify_directory import verify_directory
from tests.support import nodes
from tests.support.cli import Admin, admin
from tests.support.cluster import Cluster, Member, copy
from tests.support.printed_commands import last_message, split_by_bash
from tests.support.repositories import created

__all__ = ["admin"]
pytestmark = pytest.mark.integration

KEYS = ["backed up", "in a snapshot", "only in the log"]
SECTIONS = {"store": {"disk_free_bytes_min": "1 MiB"}}
Fault = Callable[[Path], None]


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def garble(path: Path) -> None:
    """Overwrite the file in place, which also damages its hard links."""
    path.write_bytes(b"\xa5" * path.stat().st_size)


def flip_a_bit(path: Path) -> None:
    """Flip a bit in the first half of the file, where a table file has rows, which a start does not read."""
    content = bytearray(path.read_bytes())
    if content:
        content[len(content.rstrip(b"\0")) // 4] ^= 1
    path.write_bytes(content)


def paths_to_damage(data: Path, fault: Fault) -> list[str]:
    """Return the files of a data directory, and for `remove` its directories too."""
    paths = [path for path in sorted(data.rglob("*")) if not path.is_symlink()]
    names = [str(path.relative_to(data)) for path in paths if path.is_file() or fault is remove]
    assert {"raft/vote", "raft/identity", "raft/sync-mark"} < set(names)

    # Removing all of raft/ is how an operator asks for the snapshot alone.
    return [name for name in names if name != "raft"]


def commands_in(advice: str) -> list[list[str]]:
    return split_by_bash(re.findall(r"neumann-admin [^;\n]+", advice))


def advice_of_check(admin: Admin, *options: object) -> str:
    """Return the first remedy of `verify-checksums`, or "" if it finds no damage."""
    damage = admin("verify-checksums", *options, "--format", "json").json["damage"]
    return damage[0]["remedy"] if damage else ""


# --- a store without peers -----------------------------------------------------------------------


class LoneStore:
    """A closed store with all `KEYS`. Its repository has only the first one.

    `option` is the argument of `open` that names the repository, or "" for a store without one.
    """

    def __init__(self, root: Path, admin: Admin, option: str) -> None:
        self._admin = admin
        self._live = root / "my store"
        self._saved = root / "saved"
        self.data = self._live / "data"
        self._live.mkdir()
        self._repo = created(self._live / "repo") if option else None
        self._options = {option: self._repo} if option else {}

        in_backup, in_snapshot, in_log = KEYS
        with self.open() as db:
            db.put("t", in_backup, list(range(500)))
            if self._repo:
                db.backup()
            else:
                db.snapshot()
        copy(self._live, root / "earlier")

        with self.open() as db:
            db.put("t", in_snapshot, list(range(500)))
            db.snapshot()
            db.put("t", in_log, list(range(500)))

        # The uploads of the second run are undone, as if the repository had been unreachable.
        if self._repo:
            shutil.rmtree(self._repo)
            copy(root / "earlier/repo", self._repo)
        copy(self._live, self._saved)

    def open(self, **options: object) -> neumann.sync.Store:
        return neumann.sync.open(self.data, **self._options, **options)

    def reset(self) -> None:
        shutil.rmtree(self._live)
        copy(self._saved, self._live)

    def newest_segment(self) -> Path:
        return max(self.data.glob("raft/wal/*.wal"))

    def newest_table(self) -> Path:
        return max(self.data.glob("store/*.table"), key=lambda path: path.stat().st_mtime_ns)

    def read(self) -> list[str] | NeumannError:
        """Return the keys, or the error of `open` or of the read."""
        keys = None
        try:
            with self.open() as db:
                keys = [row.key for row in db.scan("t")]
        except NeumannError as error:
            if keys is None:
                return error

            # A corrupt segment can't be uploaded, so `close` fails, and advises this.
            with self.open() as db:
                db.wait_protected(timeout_s=60)
        return keys

    def paste(self, advice: str) -> None:
        """Run the commands of the advice in order, until one succeeds."""
        for name, *arguments in commands_in(advice):
            if name == "restore" and self._repo and "--repo" not in arguments:
                arguments += ["--repo", str(self._repo)]  # A check of the files does not know it.
            confirmation = ["--yes"] if name in ("restore", "init-cluster", "rejoin") else []
            if self._admin(name, *arguments, *confirmation).code == 0:
                return

    def check(self) -> str:
        return advice_of_check(self._admin, "--data-dir", self.data)

    def follow_the_check(self) -> list[str] | NeumannError:
        """Do what `verify-checksums` prints, and then what the store prints."""
        self.paste(self.check())
        return self.follow_the_store()

    def follow_the_store(self) -> list[str] | NeumannError:
        """Read the store. If that fails, do what the error says, and read again."""
        result = self.read()
        if isinstance(result, NeumannError):
            self.paste(result.remedy)
            return self.read()
        return result


@pytest.fixture
def backed_up(tmp_path: Path, admin: Admin) -> LoneStore:
    """Provide a store with a backup. Unlike one with `protect`, it starts no process."""
    return LoneStore(tmp_path, admin, "repo")


@pytest.fixture
def plain(tmp_path: Path, admin: Admin) -> LoneStore:
    return LoneStore(tmp_path, admin, "")


def test_the_check_of_a_corrupt_identity_keeps_the_writes_that_were_not_uploaded(backed_up):
    """Bug: it advised a restore without the store's own log."""
    garble(backed_up.data / "raft/identity")

    assert backed_up.follow_the_check() == KEYS


def test_a_store_without_its_snapshots_is_restored_with_its_own_log(backed_up):
    """Bug: it was told to `rejoin`, which a store without peers refuses."""
    remove(backed_up.data / "store")
    remove(backed_up.data / "raft/snapshots")

    assert backed_up.follow_the_store() == KEYS


def test_a_plain_store_without_its_newest_table_file_is_rebuilt(plain):
    """Bug: the error named no command, although an older snapshot and the log had every row."""
    for link in plain.data.rglob(plain.newest_table().name):
        remove(link)

    assert plain.follow_the_store() == KEYS


def test_the_status_and_a_failed_read_agree_on_a_corrupt_table(plain):
    """Bug: the status of a store without peers advised starting another node."""
    flip_a_bit(plain.newest_table())

    with plain.open() as db:
        with pytest.raises(Corrupt) as failure:
            list(db.scan("t"))
        advice = db.status().remedy
    assert commands_in(advice) == commands_in(failure.value.remedy)

    plain.paste(advice)
    assert plain.read() == KEYS


@pytest.mark.parametrize("fault", [garble, flip_a_bit])
def test_a_command_that_reads_the_files_agrees_with_the_check(plain, admin, fault):
    """Bug: its error named no command."""
    fault(plain.newest_table())

    export = admin("export", "t", "--data-dir", plain.data)
    assert export.code == Corrupt.exit_code
    assert commands_in(export.err) == commands_in(plain.check())

    plain.paste(export.err)
    assert plain.read() == KEYS


def test_a_command_leaves_corrupt_manifests_to_the_start(plain, admin):
    """Bug: it advised a new timeline, although a start puts the published snapshot back."""
    for path in plain.data.glob("store/*.manifest"):
        remove(path)  # This spares the published copy, which may be a hard link.
        path.write_bytes(b"corrupt")

    export = admin("export", "t", "--data-dir", plain.data)

    assert export.code == Corrupt.exit_code
    assert not {"restore", "init-cluster"} & {name for name, *_ in commands_in(export.err)}
    assert plain.read() == KEYS


def test_a_merge_that_meets_a_corrupt_block_advises_a_recovery(plain, caplog):
    """Bug: the node stopped with an error that named no command."""
    flip_a_bit(plain.newest_table())

    def write_until_a_merge_fails() -> None:
        with plain.open() as db:
            for number in range(100):  # Each snapshot adds a table file.
                db.put("other", str(number), list(range(500)))
                db.snapshot()

    with pytest.raises(NeumannError):
        write_until_a_merge_fails()

    # The caller's error depends on which call the stop interrupts, and refers to the log.
    plain.paste("\n".join(record.getMessage() for record in caplog.records if record.levelname == "ERROR"))
    assert plain.read() == KEYS


def test_a_log_without_other_files_is_restored_with_the_backups(backed_up):
    """Bug: the check advised a restore that lacked the node's id."""
    for path in [backed_up.data / "store", *backed_up.data.glob("raft/*")]:
        if path.name != "wal":
            remove(path)

    assert not commands_in(backed_up.check())
    assert backed_up.follow_the_check() == KEYS


@pytest.mark.release
def test_a_server_without_peers_and_snapshots_exits_with_advice_that_works(tmp_path):
    repo = created(tmp_path / "repo")
    with Cluster(tmp_path, ["n1"], SECTIONS | {"backup": {"repo": str(repo)}}) as cluster:
        member = cluster["n1"]
        cluster.start("--bootstrap")
        cluster.wait_voters(1)
        member.must_request("PUT", "/kv/t/backed-up", 1)
        member.must_admin("backup")
        member.must_request("PUT", "/kv/t/only-in-the-log", 1)
        member.stop()
        for path in [*member.data.glob("store/*"), member.data / "raft/snapshots"]:
            remove(path)

        member.start()
        assert member.process.wait(60) == Corrupt.exit_code
        member.process = None

        paste_on(member, last_message(member.log))
        start_and_follow(member, ["backed-up", "only-in-the-log"])


def test_writes_are_given_up_only_for_a_snapshot_that_the_operator_names(plain):
    garble(plain.newest_segment())

    error = plain.follow_the_store()
    assert isinstance(error, NeumannError)

    snapshot_id = (plain.data / "raft/snapshots/latest").readlink()
    plain.paste(error.remedy.replace("--snapshot ID", f"--snapshot {snapshot_id}"))
    assert plain.read() == KEYS[:-1]


def test_a_running_store_saves_the_rows_of_a_corrupt_segment(plain, tmp_path):
    """Bug: the check advised a restore, which lost the writes that only the node's memory still had."""
    exported = tmp_path / "t.jsonl"

    with plain.open(shared=True) as db:
        assert db.get("t", KEYS[-1])  # The node has read its log.
        flip_a_bit(plain.newest_segment())
        plain.paste(plain.check().replace("TABLE --output FILE", f"t --output {shlex.quote(str(exported))}"))

    assert [json.loads(line)["key"] for line in exported.read_text().splitlines()] == KEYS


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("fault", [remove, garble, flip_a_bit])
@pytest.mark.parametrize("option", ["", "protect"], ids=["plain", "protected"])
def test_each_file_of_a_store_without_peers(tmp_path, admin, option, fault):
    store = LoneStore(tmp_path, admin, option)
    only_copies_of_the_last_write = {store.newest_segment(), store.data / "raft/wal"}

    failures = []
    for name in paths_to_damage(store.data, fault):
        for follow in (store.follow_the_store, store.follow_the_check):
            store.reset()
            fault(store.data / name)
            if follow == store.follow_the_check and not commands_in(store.check()):
                continue  # The check leaves the rest to the store, which was followed already.
            result = follow()

            if store.data / name in only_copies_of_the_last_write:
                # The store keeps the other rows, or waits until the operator chooses what to give up.
                is_waiting = isinstance(result, NeumannError) and bool(commands_in(result.remedy))
                is_right = is_waiting or result == KEYS[:-1]
            else:
                is_right = result == KEYS
            if not is_right:
                failures.append(f"{name}, {follow.__name__}: {result}")

    assert not failures, "\n".join(failures)


# --- a member of a cluster -----------------------------------------------------------------------


def test_a_directory_without_its_snapshots_reports_the_end_of_its_log(plain):
    """Bug: a member's end was then unknown, so a cluster without a leader was restored from that member."""
    paths = Paths(str(plain.data))
    end = log_end(RealDisk(), paths)
    assert end > (0, 0)

    remove(plain.data / "store")

    assert log_end(RealDisk(), paths) == end


async def test_the_check_tells_a_member_without_its_log_to_rejoin(tmp_path):
    """Bug: it first advised waiting for a scrub, although that member cannot start."""
    async with nodes.cluster(tmp_path) as (member, *_):
        await member.node.snapshot(nodes.TIMEOUT_S)  # The other voters are then in the manifest.
        data = Path(member.node.paths.root)
    for segment in data.glob("raft/wal/*"):
        remove(segment)

    (corruption,) = verify_directory(RealDisk(), str(data)).corruption

    assert [name for name, *_ in commands_in(corruption.remedy)] == ["rejoin"]


def own_keys(member: Member) -> list[str] | None:
    """Return the keys that the member has in its own files, or None if it does not serve."""
    if not member.serves():
        return None
    response = member.request("GET", "/kv/t?stale=true")
    return [row["key"] for row in response.body["rows"]] if response.status == 200 else None


def paste_on(member: Member, advice: str) -> None:
    """Run the commands of the advice in order, until one succeeds."""
    for name, *arguments in commands_in(advice):
        if member.admin(name, *arguments, *([] if name == "verify-checksums" else ["--yes"])).code == 0:
            return


def start_and_follow(member: Member, keys: list[str]) -> None:
    """Start the member, and do what it prints until it has these keys."""

    def has_recovered() -> bool:
        try:
            paste_on(member, member.request("GET", "/health").body.get("remedy", ""))
            return own_keys(member) == keys
        except OSError:
            return False

    member.start()
    member.process.wait_until(has_recovered, 60, "it has every row")


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("fault", [remove, garble])
def test_each_file_of_a_member(tmp_path, admin, fault):
    """The advice may replace all of its files, so each round damages the newest file of the next kind."""

    def kind_of(name: str) -> str:
        return re.sub(r"[0-9a-f-]*[0-9][0-9a-f-]*", "*", name)

    def write_and_stop() -> None:
        """Leave the member stopped, with a new row in a snapshot and another one only in the log."""
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "all three vote")
        keys.extend([f"{len(keys):03}", f"{len(keys) + 1:03}"])
        cluster["n1"].must_request("PUT", f"/kv/t/{keys[-2]}", 1)
        cluster["n1"].must_request("POST", "/admin/snapshot")
        cluster["n1"].must_request("PUT", f"/kv/t/{keys[-1]}", 1)
        member.process.wait_until(lambda: own_keys(member) == keys, 60, "it has the new rows")
        member.stop()

    keys: list[str] = []
    with Cluster(tmp_path, sections=SECTIONS) as cluster:
        member = cluster["n3"]
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        write_and_stop()

        for kind in sorted(set(map(kind_of, paths_to_damage(member.data, fault)))):
            print("damaged:", kind)
            fault(max(member.data.glob(kind), key=lambda path: (not path.is_symlink(), path.stat().st_mtime)))
            advice = advice_of_check(admin, "--config", member.config)
            assert {name for name, *_ in commands_in(advice)} <= {"verify-checksums", "rejoin"}

            # A running node repairs most damage, so the check's advice matters only if the node can't.
            start_and_follow(member, keys)
            paste_on(member, advice_of_check(admin, "--config", member.config))
            cluster.wait_voters(3)
            write_and_stop()
