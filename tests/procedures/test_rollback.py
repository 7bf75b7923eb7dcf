"""Runs docs/guides/old-disk-images.md on real processes.

All nodes are reset to older disk images and accept new writes, so their rows diverge from the archive's. The
page compares the two, and then either restores from the archive, or keeps the present rows. The tests use
three keys: "before" is in the images, "later" was written after them and rolled back, and "since" was written
after the rollback.
"""

import contextlib
import json
import re
import shutil

import pytest

import neumann.sync
from neumann.errors import ArchiveGap
from tests.support.cluster import Cluster
from tests.support.pages import DOCS, blocks
from tests.support.repositories import created
from tests.support.site import NODES, PageCommand, Site, dialogue

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

PAGE = DOCS / "guides/old-disk-images.md"
RUNBOOK_SECTION = "Machines were rolled back"  # Remedies name it, and it leads to the page.
*COMPARE, RESTORE, KEEP, CARRY_OVER = (block for block in blocks(PAGE) if block.language == "console")
END_OF_DIFF = "restored.jsonl)"


class Rollback(Site):
    """The page's machines, with a cluster that archives with `protect` or with `cp`.

    `cp` fails while the file `outage` exists.
    """

    def __init__(self, root, archiving, nodes=1):
        super().__init__(root, PAGE, {})
        self.archiving = archiving
        self.outage = root / "outage"
        self.cluster = Cluster(root, NODES[:nodes])
        self.differences = []
        self.first = self.cluster["n1"]
        self.archive_to(self.repository)

        # `diff` exits with 1 if it finds differences, which is no failure here.
        self.replaced[END_OF_DIFF] = f"{END_OF_DIFF} || test $? = 1"
        if archiving == "cp":
            self.replaced["--until latest"] = f"--until latest --repo {self.repository}"

    def archive_to(self, repository):
        """Create this repository, and configure every member to archive to it."""
        created(repository)
        sections = {"backup": {"protect": str(repository)}}
        if self.archiving == "cp":
            (repository / "wal").mkdir()
            command = f"test ! -e {self.outage} && cp %p {repository}/wal/%f"
            sections = {"wal": {"archive_command": command, "archive_timeout": 1}}
        for member in self.cluster.members:
            member.write_config({peer.id: peer.address for peer in self.cluster.members}, sections)

    def flush(self):
        self.first.must_request("POST", "/admin/archive/flush")

    def write_later(self):
        """Write the row "later". The images lack even its table."""
        self.first.must_request("PUT", "/kv/orders/later", 1)

    def roll_back_after(self, meanwhile):
        """Start the cluster, take images of its disks, call `meanwhile(self)`, and roll back to them."""
        cluster = self.cluster
        cluster.start("--bootstrap")
        cluster.wait_voters(len(cluster.members))
        self.put_expiring("before")
        self.flush()
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "SAFE")

        cluster.stop()
        for member in cluster.members:
            shutil.copytree(member.data, self.root / f"image-{member.id}")

        cluster.start()
        meanwhile(self)

        cluster.stop()
        for member in cluster.members:
            shutil.rmtree(member.data)
            (self.root / f"image-{member.id}").rename(member.data)

        # The images run, and take a snapshot beyond the end of the archive. No restore may use it.
        # A single node with `protect` starts on its image only while it cannot read the repository.
        if self.archiving == "protect" and len(cluster.members) == 1:
            unmounted = self.repository.rename(self.root / "unmounted")
            cluster.start()
            unmounted.rename(self.repository)
        else:
            cluster.start()
        for number in range(50):
            self.put("since", number)
        self.put_expiring("since")
        self.first.must_request("POST", "/admin/snapshot")

    def follow(self, *steps):
        """Run the blocks on the machines that exist, and return the output of the last command."""
        ids = {member.id for member in self.cluster.members}
        for block in steps:
            for typed in dialogue(block):
                machines = sorted(ids.intersection(typed.machines))
                output = self.type(typed._replace(machines=machines), block.line)
                self.cluster.wait_serving()
        assert not self.problems, "\n\n".join(self.problems)
        return output

    def compare(self):
        """Return each differing key with its sign in the diff: "<" for the cluster, ">" for the archive."""
        self.differences = [line for line in self.follow(*COMPARE).splitlines() if line[0] in "<>"]
        return {re.search(r'"key": "(.*?)"', line)[1]: line[0] for line in self.differences}

    def carry_over(self, sign):
        """Import the differences that have this sign, as the page describes."""
        chosen = [line for line in self.differences if line[0] == sign]
        (self.root / "n1/tmp/chosen.txt").write_text("\n".join(chosen))
        self.follow(CARRY_OVER)

    def run(self, command):
        """Run a command on n1 that must succeed, and return its output."""
        return self.type(PageCommand(("n1",), command, "...\n"), KEEP.line)

    def put_expiring(self, key):
        """Write a row that expires in an hour.

        Its value has characters that are special to grep, and a field that looks like a lifetime.
        """
        with neumann.sync.connect(self.first.address) as db:
            db.put("cities", key, {"name": "Zoë \\ [*]", "expires_in": 60}, expires_in=3600)

    def assert_keys(self, *keys):
        for member in self.cluster.members:
            pages = [member.must_request("GET", f"/kv/{table}") for table in ("cities", "orders")]
            assert tuple(row["key"] for page in pages for row in page["rows"]) == keys


# What may happen between the images and the rollback. Each of these writes the row "later".


def one_write(site):
    site.write_later()
    site.flush()


def write_between_idle_segments(site):
    site.flush()
    one_write(site)
    site.flush()
    site.flush()


def write_only_in_a_backup(site):
    site.flush()
    site.outage.touch()
    site.write_later()
    name = site.first.must_request("POST", "/admin/snapshot")["id"]
    shutil.copytree(site.first.data / "raft/snapshots" / name, site.repository / "snapshots" / name)


def write_on_a_later_timeline(site):
    site.flush()
    site.cluster.stop()
    site.follow(RESTORE)
    one_write(site)


def write_in_a_lost_segment(site):
    write_between_idle_segments(site)
    [segment] = (path for path in site.repository.glob("wal/*.wal") if b"later" in path.read_bytes())
    segment.unlink()


@pytest.mark.release("procedures")
@pytest.mark.parametrize("archiving", ["protect", "cp"])
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_restore_brings_back_what_the_comparison_shows(tmp_path, nodes, archiving):
    with contextlib.closing(Rollback(tmp_path, archiving, nodes)) as site:
        site.roll_back_after(one_write)
        site.cluster.wait_for(lambda status: RUNBOOK_SECTION in status["remedy"], "the remedy leads here")
        assert site.compare() == {"since": "<", "later": ">"}

        if archiving == "cp":  # as the remedy prints it
            site.replaced["--until latest"] = f"--until latest --wal-dir {site.repository}/wal"
        site.follow(RESTORE)
        site.assert_keys("before", "later")

        # The row that the restore discarded can be carried over, with the rest of its lifetime.
        site.put("since", "is overwritten")
        site.carry_over("<")
        row = json.loads(site.run("neumann-admin export cities --prefix since --quiet"))
        assert 3000 < row["expires_in"] <= 3600


@pytest.mark.release("procedures")
@pytest.mark.parametrize("archiving", ["protect", "cp"])
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_present_rows_are_kept_if_a_restore_would_bring_nothing_back(tmp_path, nodes, archiving):
    with contextlib.closing(Rollback(tmp_path, archiving, nodes)) as site:
        site.roll_back_after(Rollback.flush)
        assert site.compare() == {"since": "<"}

        # The cluster continues with a new repository, and leaves the old one unchanged.
        old_files = {path: path.read_bytes() for path in site.repository.rglob("*") if path.is_file()}
        new_repository = tmp_path / "n1/mnt/new"
        site.archive_to(new_repository)
        site.follow(KEEP)
        site.put("then", 1)
        site.flush()

        site.assert_keys("before", "since", "then")
        with neumann.Repository(new_repository).open_at("latest") as latest:
            assert all(latest.get("cities", key) for key in ("before", "since", "then"))
        assert {path: path.read_bytes() for path in old_files} == old_files


@pytest.mark.release("procedures")
@pytest.mark.parametrize(
    "meanwhile", [write_between_idle_segments, write_only_in_a_backup, write_on_a_later_timeline]
)
def test_the_comparison_finds_a_write_although_the_log_looks_idle(tmp_path, meanwhile):
    with contextlib.closing(Rollback(tmp_path, "cp")) as site:
        site.roll_back_after(meanwhile)
        assert site.compare() == {"since": "<", "later": ">"}


@pytest.mark.release("procedures")
def test_the_comparison_fails_if_a_segment_is_lost(tmp_path):
    with contextlib.closing(Rollback(tmp_path, "cp")) as site:
        site.roll_back_after(write_in_a_lost_segment)
        with pytest.raises(AssertionError, match=f"--to scratch\nexited with {ArchiveGap.exit_code}\n"):
            site.compare()
