"""`export` and `scan` print the same bytes for every mix of a node and a command of the last two releases."""

import os
import subprocess
from random import Random

import pytest

import neumann.sync
from neumann.format.command import unpack_value
from tests.support.cluster import Cluster
from tests.support.odd_values import TEXTS, packed_value
from tests.support.releases import LAST, check_out, copy_this

pytestmark = pytest.mark.release("upgrades")

COMMANDS = ["export t", "export t --csv", "export t --csv --raw", "scan t", "scan t --format json"]
ROWS = 2500  # three pages
_ADMIN_SOURCE = "import sys; from neumann.cli.admin import main; sys.exit(main())"


def printed_by(release, command, member):
    environ = {**os.environ, **member.environ, "PYTHONPATH": str(release.directory)}
    return subprocess.check_output([release.python, "-P", "-c", _ADMIN_SOURCE, *command.split()], env=environ)


def test_odd_rows_print_the_same_in_every_mix(tmp_path, tmp_path_factory):
    old, new = check_out(tmp_path_factory.mktemp("old"), LAST), copy_this(tmp_path_factory.mktemp("new"))
    random = Random(2)
    rows = {f"{random.choice(TEXTS)}{number}": unpack_value(packed_value(random)) for number in range(ROWS)}

    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()
        with neumann.sync.connect(member.address) as db:
            db.batch(neumann.Put("t", key, value) for key, value in rows.items())
        expected = {command: printed_by(old, command, member) for command in COMMANDS}
        assert expected["export t"].count(b"\n") == ROWS
        assert "Fläche".encode() in expected["export t --csv"]

        for command in COMMANDS:
            assert printed_by(new, command, member) == expected[command], command

        member.stop()
        member.start(launcher=new.launcher)
        cluster.wait_serving()
        for command in COMMANDS:
            assert printed_by(old, command, member) == expected[command], command
            assert printed_by(new, command, member) == expected[command], command
