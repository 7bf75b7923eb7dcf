"""What the voters report about their backup setup, and which of them the note names."""

import asyncio
import re
from dataclasses import replace
from itertools import pairwise

import pytest

from neumann.backup.archive.sender import Failure, Upload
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


def command(text):
    return Config(wal=WalConfig(archive_command=text))


def protect(location="/repo", **keys):
    return Config(backup=BackupConfig(protect=location, **keys))


def named(differences, *setups):
    causes = differences({f"n{n}": BackupSetup.from_wire(setup) for n, setup in enumerate(setups, 1)})
    return " ".join(sorted(set(re.findall(r"\bn\d\b", " ".join(causes)))))


@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        (protect(), Config()),
        (protect(encryption_key_file="/key"), command("cp %p /repo/wal/%f")),
        (protect(encryption_key_file="/key"), protect()),
        (protect("s3://backups/a"), protect("s3://staging/a")),
        (protect("host:/repo"), protect("/repo")),
        (protect(), protect("not a location")),
        (protect(), protect(keep_full_days=2)),
        (protect(), protect(backup_every=0)),
        (command("aws s3 cp %p s3://backups/%f"), command("'/my bin/aws' s3 cp %p s3://staging/%f")),
        (command("rsync -a %p host:/wal/"), command("cp %p /wal/")),
        (command("neumann-admin wal-push --encryption-key-file /key %p /r/wal"), command("cp %p /r/wal")),
    ],
)
def test_only_the_voter_that_differs_is_named(usual, odd):
    usual, odd = configured_setup(usual), configured_setup(odd)
    assert named(backup_setup.setting_differences, usual, usual, odd) == "n3"
    assert named(backup_setup.setting_differences, usual, odd, odd) == "n1"
    assert named(backup_setup.setting_differences, usual, odd) == "n1 n2"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (protect("/a", encryption_key_file="/a.key"), protect("/b", encryption_key_file="/b.key")),
        (protect("s3://backups/a"), protect("s3://backups/a/", backup_every=86400)),
        (protect("n1@host:/repo"), protect("n2@host:/repo")),
        (command("cp %p /a/%f"), command("neumann-admin wal-push %p /b")),
        (command("SECRET=a aws s3 cp %p s3://b/%f"), command("aws s3 cp %p 's3://b/' --sse-c-key a:b")),
        (command("rsync %p rsync://me:secret@host/a"), command("rsync %p rsync://me:other@host/a")),
        (command("upload %p me:secret"), command("upload %p me:other")),
    ],
)
def test_a_report_depends_on_no_secret_and_no_local_path(one, other):
    assert configured_setup(one) == configured_setup(other)


def test_key_files_are_compared_by_their_keys(tmp_path):
    def setup(digits):
        (tmp_path / "key").write_text("".join(f"neumann-key-{digit * 64}\n" for digit in digits))
        return BackupSetup({backup_setup.KEYS: digest_of_keys(str(tmp_path / "key"))}, {})

    assert named(backup_setup.setting_differences, *map(setup, ["ab", "ba", "a", ""])) == "n3 n4"


@pytest.mark.parametrize(
    ("checks", "expected"),
    [
        ([[], [], None], ""),
        *(([[], [], [one]], "n3") for one in (MISSING, UNWRITABLE, UNRESPONSIVE, UNCHECKED)),
        ([[], [MISSING], [MISSING]], "n1"),
        ([[], [MISSING]], "n1 n2"),
        ([[MISSING]] * 3, ""),
        ([[UNWRITABLE]] * 3, ""),
        ([[MISSING], [MISSING], [MISSING, UNWRITABLE]], "n3"),
        ([[MISSING], [MISSING], [UNRESPONSIVE]], "n3"),
    ],
)
def test_an_obstacle_counts_unless_all_voters_have_it(checks, expected):
    assert named(backup_setup.directory_differences, *(({}, {}, one) for one in checks)) == expected


@pytest.mark.parametrize(
    ("config", "files"),
    [
        (protect("/a b", encryption_key_file="/key"), ["'/a b/encrypted/wal/F'"]),
        (command("cp %p $DISK/%f 2>/log/%f >>/log/%f"), ["$DISK/F"]),
        (command("gzip < %p > /wal/%f.gz"), ["/wal/F.gz"]),
        (command("neumann-admin wal-push %p /r/wal --encryption-key-file ''"), ["/r/wal/F"]),
        (command("neumann-admin wal-push %p '/r/wal' --encryption-key-file /k"), ["'/r/encrypted/wal'/F"]),
        (command("cp %p $(mktemp -d)/%f"), []),
        (command("neumann-admin wal-push %p host:/wal"), []),
        (protect("s3://backups/a"), []),
    ],
)
def test_where_a_node_looks(config, files):
    assert expected_files(config, "F") == files


def test_a_script_keeps_a_local_spool_out_of_the_note():
    """The monitoring guide advises this. Its earlier advice kept the `cp`, which caused a permanent alert."""
    assert expected_files(command("cp %p /spool/%f"), "F") == ["/spool/F"]
    assert expected_files(command("/usr/local/bin/spool-wal %p %f"), "F") == []


async def test_a_check_of_a_real_directory(tmp_path):
    (tmp_path / "a share").mkdir()
    (tmp_path / "a share/F").touch()
    async with one_node(config_of(tmp_path)) as node:
        watch = DirectoryWatch(node)
        for files, obstacles in (
            (["gone/F", "'a share'/F", "gone/F"], ()),
            (["'a share'/G"], (MISSING,)),
            (["gone/F"], (MISSING, UNWRITABLE)),
            (["${NOT_SET?}/F"], (UNCHECKED,)),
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
    assert ZeroDivisionError in [record.exc_info[0] for record in caplog.records if record.exc_info]


@pytest.mark.integration
@simulated
async def test_checks_are_rare_and_do_not_pile_up_on_a_hung_mount(it):
    await it.start(nodes=3)
    host = next(host for host in it.world.hosts if host is not it.world.leader())
    node, starts, responds = host.node, [], asyncio.Event()

    async def shell(*_):
        starts.append(it.world.loop.time())
        await responds.wait()
        return CommandEnd("exit", 10, "")

    node.env = replace(node.env, run_command=shell)
    host.process.run(node.take_config, replace(node.config, backup=BackupConfig(protect="/share")))
    for _ in range(6):
        await it.segments(1)
    assert len(starts) == 1
    assert node.host.protector.backup_setup().obstacles == (UNRESPONSIVE,)
    responds.set()
    for _ in range(6):
        await it.segments(1)
    assert node.host.protector.backup_setup().obstacles == ()
    assert {round(later - earlier) for earlier, later in pairwise(starts[1:])} == {10}


@pytest.mark.integration
@simulated
async def test_a_check_from_during_an_outage_blames_no_voter(it, monkeypatch):
    async def notes():
        return [note["step"] for note in (await it.ask())["notes"]]

    async def fail(*_):
        return Failure("disk", "the share is away")

    monkeypatch.setattr(DirectoryWatch, "run", lambda _: asyncio.sleep(0))
    await it.start(nodes=3)
    for host, obstacles in zip(it.world.hosts, [(), (), (MISSING,)], strict=True):
        host.node.host.protector._setup.directory.obstacles = obstacles
    with monkeypatch.context() as outage:
        outage.setattr(Upload, "send", fail)
        with pytest.raises(NeumannError):
            await it.segments(1)
    await it.segments(1)
    assert await notes() == []
    await asyncio.sleep(15)
    assert await notes() == [backup_setup.STEP], "a result that lasts counts again"
