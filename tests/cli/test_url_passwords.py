"""A location or an address with a password is refused, and the error does not repeat the password.

Bug: it was in the server's log, in a program's traceback, and in the error of each command.
"""

import traceback

import pytest

import neumann
import neumann.sync
from neumann.backends.location import normalize
from neumann.cli import server
from neumann.errors import BadInput
from tests.support.cli import run_admin

PASSWORD = "xyzzy/xyzzy,xyzzy@xyzzy"
"""It has the characters that end a host name, a list's entry and a URL's credentials."""
LOCATION = f"s3://key:{PASSWORD}@bucket/prefix"
ADDRESS = f"user:{PASSWORD}@127.0.0.1:1"


def assert_safe(text):
    assert "xyzzy" not in text
    assert "credentials" in text


@pytest.mark.parametrize(
    "location",
    [
        LOCATION,
        f"sftp://user:{PASSWORD}@host/path",
        f"s3:https://key:{PASSWORD}@host/bucket",
        f"rest:https://user:{PASSWORD}@host:8000/",
        "user:xyzzy@host:/path",
    ],
)
def test_a_location(location):
    with pytest.raises(BadInput) as refused:
        normalize(location)

    assert_safe(str(refused.value))


@pytest.mark.parametrize("location", ["s3://xyzzy@bucket", "https://xyzzy@host/path", "s3:key:xyzzy@bucket"])
def test_another_error_about_a_location_hides_what_precedes_the_host(location):
    with pytest.raises(BadInput) as refused:
        normalize(location)

    assert "xyzzy" not in str(refused.value)


@pytest.mark.parametrize(
    "location", ["s3://bucket/a:b@c", "user@host:/a:b@c:d", "host:backups@home", "host:/a@b:c", "/a:b@c:d"]
)
def test_a_path_may_have_the_same_characters(location):
    assert normalize(location) == location


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda path: neumann.connect(ADDRESS), id="connect"),
        pytest.param(lambda path: neumann.sync.connect(f"tcp://{ADDRESS}"), id="connect to a URL"),
        pytest.param(lambda path: neumann.Repository(LOCATION), id="Repository"),
        pytest.param(lambda path: neumann.sync.open(path, protect=LOCATION), id="protect"),
        pytest.param(lambda path: neumann.sync.open(path, peers={"n2": ADDRESS}), id="peers"),
    ],
)
def test_the_traceback_of_a_program(tmp_path, call):
    with pytest.raises(BadInput) as refused:
        call(tmp_path / "data")

    assert_safe("".join(traceback.format_exception(refused.value)))


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("NEUMANN_BACKUP__PROTECT", LOCATION),
        ("NEUMANN_BACKUP__REPO", LOCATION),
        ("NEUMANN_NODE__PEERS", f"n2={ADDRESS}"),
        ("NEUMANN_NODE__ADVERTISE", ADDRESS),
        ("NEUMANN_NODE__ADVERTISE", "xyzzy@h:1"),
        ("NEUMANN_ADMIN", f"http://{ADDRESS}"),
        ("NEUMANN_ADMIN", "http://user:xyzzy@127.0.0.1:1"),
    ],
)
def test_a_variable(monkeypatch, variable, value):
    environ = {"NEUMANN_NODE__ID": "n1", "NEUMANN_NODE__ADMIN_LISTEN": "127.0.0.1:1", variable: value}

    ended = run_admin(("status",), environ, monkeypatch)

    assert ended.code == BadInput.exit_code
    assert_safe(ended.err)


def test_a_new_member(monkeypatch):
    ended = run_admin(("member-add", f"n2={ADDRESS}", "--admin", "127.0.0.1:1"), {}, monkeypatch)

    assert ended.code == BadInput.exit_code
    assert_safe(ended.err)


@pytest.mark.parametrize("words", [("backup-list", LOCATION), (LOCATION,), ("status", "--timeout", LOCATION)])
def test_a_usage_error(monkeypatch, words):
    """Bug: a forgotten --repo put the password in the output of a scheduled job."""
    ended = run_admin(words, {}, monkeypatch)

    assert ended.code == BadInput.exit_code
    assert "xyzzy" not in ended.err
    assert "@bucket/prefix" in ended.err


def test_a_usage_error_of_the_server():
    with pytest.raises(BadInput) as refused:
        server.parser().parse_args(["--repo", LOCATION])

    assert "xyzzy" not in str(refused.value)
