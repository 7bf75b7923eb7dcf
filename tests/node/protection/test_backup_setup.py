"""The status has a note if the voters' backup setups differ, and that note names the odd voter.

Any voter may become the leader, so each reports its *setup*: its backup settings, and the *obstacles* that it
found when it last checked its archive directory, such as that it cannot write there. `DirectoryWatch` does
that check with a shell script, which looks for the newest archived file.

`@simulated` runs a test in virtual time on a `cluster` (simulated.py), whose repository is in memory.
`segments(n)` writes and archives n log segments.
"""

import asyncio
import re
from dataclasses import replace
from itertools import pairwise

import pytest

from neumann.backup.archive.sender import SendFailure, Upload
from neumann.config import BackupConfig, Config, WalConfig
from neumann.env.interfaces import CommandEnd
from neumann.errors import NeumannError
from neumann.format import backup_setup
from neumann.format.backup_setup import MISSING, UNCHECKED, UNRESPONSIVE, UNWRITABLE, BackupSetup
from neumann.node.protection.directory_watch import DirectoryWatch, expected_files
from neumann.node.protection.own_setup import configured_setup, digest_of_keys
from neumann.node.protection.service import Protection
from tests.node.protection.simulated import simulated
from tests.support.nodes import config_of, one_node


def with_command(text):
    return Config(wal=WalConfig(archive_command=text))


def with_protect(location="/repo", **keys):
    return Config(backup=BackupConfig(protect=location, **keys))


def named_voters(differences, *setups):
    """Compare the setups of n1, n2, ... with `differences`, and return the voters that its messages name."""
    by_voter = {f"n{n}": BackupSetup.from_wire(setup) for n, setup in enumerate(setups, 1)}
    messages = " ".join(differences(by_voter))
    return " ".join(sorted(set(re.findall(r"\bn\d\b", messages))))


@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        pytest.param(with_protect(), Config(), id="no backups"),
        pytest.param(
            with_protect(encryption_key_file="/key"), with_command("cp %p /repo/wal/%f"), id="another method"
        ),
        pytest.param(with_protect(encryption_key_file="/key"), with_protect(), id="no encryption"),
        pytest.param(with_protect("s3://backups/a"), with_protect("s3://staging/a"), id="another bucket"),
        pytest.param(with_protect("host:/repo"), with_protect("/repo"), id="local instead of ssh"),
        pytest.param(with_protect(), with_protect("not a location"), id="invalid location"),
        pytest.param(with_protect(), with_protect(keep_full_days=2), id="shorter retention"),
        pytest.param(with_protect(), with_protect(backup_every=0), id="no schedule"),
        pytest.param(
            with_command("aws s3 cp %p s3://backups/%f"),
            with_command("'/my bin/aws' s3 cp %p s3://staging/%f"),
            id="command with another bucket",
        ),
        pytest.param(with_command("rsync -a %p host:/wal/"), with_command("cp %p /wal/"), id="local command"),
        pytest.param(
            with_command("neumann-admin wal-push --encryption-key-file /key %p /r/wal"),
            with_command("cp %p /r/wal"),
            id="command without encryption",
        ),
    ],
)
def test_only_the_voter_that_differs_is_named(usual, odd):
    usual, odd = configured_setup(usual), configured_setup(odd)

    assert named_voters(backup_setup.setting_differences, usual, usual, odd) == "n3"
    assert named_voters(backup_setup.setting_differences, usual, odd, odd) == "n1"
    assert named_voters(backup_setup.setting_differences, usual, odd) == "n1 n2"  # There is no majority.


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(
            with_protect("/a", encryption_key_file="/a.key"),
            with_protect("/b", encryption_key_file="/b.key"),
            id="local paths",
        ),
        pytest.param(
            with_protect("s3://backups/a"),
            with_protect("s3://backups/a/", backup_every=86400),
            id="equivalent spelling",
        ),
        pytest.param(with_protect("n1@host:/repo"), with_protect("n2@host:/repo"), id="ssh user"),
        pytest.param(
            with_command("cp %p /a/%f"), with_command("neumann-admin wal-push %p /b"), id="local commands"
        ),
        pytest.param(
            with_command("SECRET=a aws s3 cp %p s3://b/%f"),
            with_command("aws s3 cp %p 's3://b/' --sse-c-key a:b"),
            id="secret in variable or option",
        ),
        pytest.param(
            with_command("rsync %p rsync://me:secret@host/a"),
            with_command("rsync %p rsync://me:other@host/a"),
            id="password in URL",
        ),
        pytest.param(
            with_command("upload %p me:secret"), with_command("upload %p me:other"), id="password in argument"
        ),
    ],
)
def test_a_report_depends_on_no_secret_and_no_local_path(first, second):
    assert configured_setup(first) == configured_setup(second)


def test_key_files_are_compared_by_their_keys(tmp_path):
    def setup(digits):
        """Return the setup of a voter whose key file has one key for each of these hex digits."""
        (tmp_path / "key").write_text("".join(f"neumann-key-{digit * 64}\n" for digit in digits))
        return BackupSetup({backup_setup.KEYS: digest_of_keys(str(tmp_path / "key"))}, {})

    # The order of the keys does not matter, but n3 lacks one, and n4 has none.
    setups = [setup("ab"), setup("ba"), setup("a"), setup("")]
    assert named_voters(backup_setup.setting_differences, *setups) == "n3 n4"


@pytest.mark.parametrize(
    ("obstacles_by_voter", "expected"),
    [
        pytest.param([[], [], None], "", id="one has not checked yet"),
        pytest.param([[], [], [MISSING]], "n3", id="one misses the file"),
        pytest.param([[], [], [UNWRITABLE]], "n3", id="one cannot write"),
        pytest.param([[], [], [UNRESPONSIVE]], "n3", id="one gets no response"),
        pytest.param([[], [], [UNCHECKED]], "n3", id="one check failed"),
        pytest.param([[], [MISSING], [MISSING]], "n1", id="only one sees the file"),
        pytest.param([[], [MISSING]], "n1 n2", id="no majority"),
        pytest.param([[MISSING]] * 3, "", id="all miss the file"),
        pytest.param([[UNWRITABLE]] * 3, "", id="none can write"),
        pytest.param([[MISSING], [MISSING], [MISSING, UNWRITABLE]], "n3", id="one has a further obstacle"),
        pytest.param([[MISSING], [MISSING], [UNRESPONSIVE]], "n3", id="one has another obstacle"),
    ],
)
def test_an_obstacle_counts_unless_all_voters_have_it(obstacles_by_voter, expected):
    setups = [BackupSetup(settings={}, retention={}, obstacles=obstacles) for obstacles in obstacles_by_voter]
    assert named_voters(backup_setup.directory_differences, *setups) == expected


@pytest.mark.parametrize(
    ("config", "files"),
    [
        pytest.param(
            with_protect("/a b", encryption_key_file="/key"),
            ["'/a b/encrypted/wal/F'"],
            id="encrypted repository",
        ),
        pytest.param(
            with_command("cp %p $DISK/%f 2>/log/%f >>/log/%f"),
            ["$DISK/F"],
            id="variable and log redirections",
        ),
        pytest.param(with_command("gzip < %p > /wal/%f.gz"), ["/wal/F.gz"], id="redirected output"),
        pytest.param(
            with_command("neumann-admin wal-push %p /r/wal --encryption-key-file ''"),
            ["/r/wal/F"],
            id="wal-push without key",
        ),
        pytest.param(
            with_command("neumann-admin wal-push %p '/r/wal' --encryption-key-file /k"),
            ["'/r/encrypted/wal'/F"],
            id="wal-push with key",
        ),
        pytest.param(with_command("cp %p $(mktemp -d)/%f"), [], id="command substitution"),
        pytest.param(with_command("neumann-admin wal-push %p host:/wal"), [], id="ssh"),
        pytest.param(with_protect("s3://backups/a"), [], id="s3"),
    ],
)
def test_where_a_node_looks(config, files):
    """`files` are the shell words with which a node looks for the archived file F, if it can look."""
    assert expected_files(config, "F") == files


def test_a_script_keeps_a_local_spool_out_of_the_note():
    """The monitoring guide advises this. Its earlier advice kept the `cp`, which caused a permanent alert."""
    assert expected_files(with_command("cp %p /spool/%f"), "F") == ["/spool/F"]
    assert expected_files(with_command("/usr/local/bin/spool-wal %p %f"), "F") == []


async def test_a_check_of_a_real_directory(tmp_path):
    (tmp_path / "a share").mkdir()
    (tmp_path / "a share/F").write_text("log")
    (tmp_path / "a share/F.done").touch()

    async with one_node(config_of(tmp_path)) as node:
        watch = DirectoryWatch(node)
        for files, obstacles in (
            (["gone/F", "'a share'/F", "gone/F"], ()),  # One existing file is enough.
            (["'a share'/G"], (MISSING,)),
            (["'a share'/F.done"], (MISSING,)),  # A marker is no copy.
            (["gone/F"], (MISSING, UNWRITABLE)),
            (["${NOT_SET?}/F"], (UNCHECKED,)),  # The shell fails.
        ):
            await watch.check([f"'{tmp_path}'/{file}" for file in files])
            assert watch.obstacles == obstacles


async def test_a_bug_in_a_check_is_logged(tmp_path, monkeypatch, caplog):
    async def fail(_):
        raise ZeroDivisionError

    monkeypatch.setattr(DirectoryWatch, "run", fail)
    async with one_node(config_of(tmp_path)) as node:
        Protection(node).start()
        await asyncio.sleep(0)

    logged_errors = [record.exc_info[0] for record in caplog.records if record.exc_info]
    assert ZeroDivisionError in logged_errors


@pytest.mark.integration
@simulated
async def test_checks_are_rare_and_do_not_pile_up_on_a_hung_mount(cluster):
    await cluster.start(nodes=3)
    host = cluster.follower()
    node = host.node
    check_times_s = []
    mount_responds = asyncio.Event()

    async def shell(*_):
        check_times_s.append(cluster.world.loop.time())
        await mount_responds.wait()
        return CommandEnd("exit", 10, "")  # The script's status for "no obstacle".

    node.env = replace(node.env, run_command=shell)
    host.process.run(node.take_config, replace(node.config, backup=BackupConfig(protect="/share")))

    # While the first check hangs, new segments start no further one.
    for _ in range(6):
        await cluster.segments(1)
    assert len(check_times_s) == 1
    assert node.host.protector.backup_setup().obstacles == (UNRESPONSIVE,)

    # Afterwards they do, but only at the minimum interval of 10 s.
    mount_responds.set()
    for _ in range(6):
        await cluster.segments(1)
    assert node.host.protector.backup_setup().obstacles == ()
    assert {round(later - earlier) for earlier, later in pairwise(check_times_s[1:])} == {10}


@pytest.mark.integration
@simulated
async def test_a_check_from_during_an_outage_blames_no_voter(cluster, monkeypatch):
    async def notes():
        return [note["step"] for note in (await cluster.request_status())["notes"]]

    async def fail(*_):
        return SendFailure("disk", "the share is away")

    # The checks are switched off, and the last one of n3 has missed the file.
    monkeypatch.setattr(DirectoryWatch, "run", lambda _: asyncio.sleep(0))
    await cluster.start(nodes=3)
    for host, obstacles in zip(cluster.world.hosts, [(), (), (MISSING,)], strict=True):
        host.node.host.protector._setup.directory.obstacles = obstacles

    # The leader's uploads fail for a while too.
    with monkeypatch.context() as outage:
        outage.setattr(Upload, "send", fail)
        with pytest.raises(NeumannError):
            await cluster.segments(1)
    await cluster.segments(1)

    assert await notes() == []
    await asyncio.sleep(15)
    assert await notes() == [backup_setup.STEP], "a result that lasts counts again"
