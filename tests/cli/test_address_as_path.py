"""A URL or an address is refused wherever a local path is expected, and its password is not repeated.

Bug: `open("s3://backups/app")` created an empty local store, which acknowledged writes.
"""

import os
from pathlib import Path

import click
import pytest

import neumann
import neumann.sync
from neumann.cli import settings
from neumann.cli.commands import group
from neumann.config import load
from neumann.errors import BadInput

WITH_PASSWORD = "postgres://app:Secret9@db.invalid/app"


@pytest.fixture(autouse=True)
def leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert os.listdir(tmp_path) == []


def refuses(call, *args, **options):
    with pytest.raises(BadInput) as refused:
        call(*args, **options)
    assert "Secret9" not in str(refused.value)
    assert "./" in refused.value.remedy, "it names the way out for a path that only looks like an address"


@pytest.mark.parametrize(
    "address",
    [
        WITH_PASSWORD,
        "s3://backups/app",
        Path("s3://backups/app"),
        "h1:7878",
        "h1:7878,h2:7878",
        "h1:443",
        "app:Secret9@db.invalid:5432/app",
        "[::1]:7878",
        "backup@10.0.0.1:/srv/app",
    ],
    ids=repr,
)
def test_open_refuses_an_address(address):
    refuses(neumann.sync.open, address)


@pytest.mark.parametrize("name", ["data-2027-01-05T11:00:00", "run:1/data", "./s3:/backups/app", "./h1:7878"])
def test_a_local_name_may_have_a_colon(tmp_path_factory, monkeypatch, name):
    monkeypatch.chdir(tmp_path_factory.mktemp("local"))

    with neumann.sync.open(name) as db:
        db.put("t", "k", 1)

    assert os.path.isdir(name)


def test_the_other_paths_of_python_refuse_an_address(tmp_path):
    refuses(neumann.sync.open, "data", encryption_key_file=WITH_PASSWORD)
    refuses(neumann.Repository.key_create, WITH_PASSWORD)
    refuses(neumann.Repository(tmp_path).restore, WITH_PASSWORD, until="latest")


@pytest.mark.parametrize("name", ["NODE__DATA_DIR", "SECURITY__TOKEN_FILE", "BACKUP__ENCRYPTION_KEY_FILE"])
def test_a_configured_path_refuses_an_address(name):
    refuses(load, '[node]\nid = "n1"', "config.toml", {f"NEUMANN_{name}": WITH_PASSWORD})


def test_the_options_of_the_server_refuse_an_address():
    refuses(settings.read_config, WITH_PASSWORD, {})
    refuses(settings.absolute, WITH_PASSWORD)


@pytest.mark.parametrize(
    "words",
    [
        "inspect {}",
        "import {}",
        "config-check {}",
        "status --config {}",
        "status --token-file {}",
        "status --data-dir {}",
        "restore --to {}",
        "export t --output {}",
        "revert --undo-file {}",
    ],
)
def test_a_command_refuses_an_address_before_it_runs(words):
    refuses(parse, words.format(WITH_PASSWORD))


@pytest.mark.parametrize(
    "words", ["cluster-info --output {}", "verify-checksums --snapshot {}", "restore --include-tail {}"]
)
def test_an_option_that_takes_a_remote_location_accepts_one(words):
    assert "host:/srv/x" in parse(words.format("host:/srv/x")).params.values()


def parse(words):
    """Parse a command of `neumann-admin` without running it."""
    name, *arguments = words.split()
    return group.get_command(click.Context(group), name).make_context(name, arguments)
