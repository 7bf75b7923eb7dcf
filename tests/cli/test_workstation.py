"""A machine without a configuration operates a cluster with `NEUMANN_ADMIN` and the variables beside it.

`site` is a server with TLS, a token and an encrypted bucket. `laptop` runs a command with those variables.
"""

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

import neumann
from neumann.config.reader import unknown_names
from neumann.errors import (
    BadInput,
    ConfigError,
    OutcomeUnknown,
    RefusedByState,
    Unavailable,
    WrongHistory,
    WrongKey,
)
from neumann.remedy import NodeFlags, admin_command
from tests.support import bucket
from tests.support.cli import Admin, Server, run_admin
from tests.support.cluster import Cluster, Member
from tests.support.environment import environment
from tests.support.ports import free_ports
from tests.support.printed_commands import split_by_bash
from tests.support.relay import Direction, Relay
from tests.support.repositories import created

pytestmark = pytest.mark.integration

REPOSITORY = f"{bucket.LOCATION}/site"


class Site(NamedTuple):
    """A running node, and what a reader of its repository needs."""

    node: Member
    key_file: Path
    s3_variables: dict[str, str]

    @property
    def variables(self) -> dict[str, str]:
        """The variables of a workstation. Nothing listens at its first address."""
        credentials = self.node.credentials
        assert credentials is not None
        return {
            "NEUMANN_ADMIN": f"{dead_address()},127.0.0.1:{self.node.admin_port}",
            "NEUMANN_ADMIN_CA_FILE": str(credentials.ca_file),
            "NEUMANN_ADMIN_TOKEN_FILE": str(credentials.token_file),
        }


def dead_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


def printed_command(error: str) -> list[str]:
    """Return the arguments of the command with which an error ends."""
    [words] = split_by_bash([error[error.rindex("neumann-admin ") :]])
    return words


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    root = tmp_path_factory.mktemp("site")
    key_file = root / "backup.key"
    (root / "bucket").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        assert run_admin(("key-create", key_file), {}, patch).code == 0

    sections = {"backup": {"protect": REPOSITORY, "encryption_key_file": str(key_file)}}
    with bucket.serving(root / "bucket") as store, Cluster(root, ["n1"], sections, is_closed=True) as cluster:
        with environment(store.environ):
            created(REPOSITORY)
            cluster.start("--bootstrap")
        cluster["n1"].must_request("PUT", "/kv/cities/berlin", "DE")
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "protection")
        # The log alone makes a new store SAFE, but a drill needs a backup.
        cluster["n1"].must_request("POST", "/admin/backup?wait=true")
        yield Site(cluster["n1"], key_file, store.environ)


@pytest.fixture
def laptop(site: Site, monkeypatch: pytest.MonkeyPatch) -> Admin:
    return lambda *words: run_admin(words, site.variables | site.s3_variables, monkeypatch)


# --- backups -------------------------------------------------------------------------------------


def test_a_backup_needs_neither_the_bucket_nor_the_key(site, laptop, monkeypatch):
    """Bug: `backup` and `backup-list` exited with "no repository is named"."""
    no_bucket = site.s3_variables | {"AWS_ENDPOINT_URL": f"http://{dead_address()}"}
    words = "backup", "--name", "remote", "--format", "json"

    taken = run_admin(words, site.variables | no_bucket, monkeypatch)

    assert taken.code == 0, taken.err
    listed = laptop("backup-list", "--encryption-key-file", site.key_file, "--format", "json").json
    assert [one["id"] for one in listed["backups"] if one["name"] == "remote"] == [taken.json["id"]]
    assert laptop(*words).code == RefusedByState.exit_code


def test_the_route_takes_no_location(site, tmp_path):
    assert site.node.request("POST", "/admin/backup", {"repo": str(tmp_path)}).status == 400


@pytest.mark.parametrize("option", [("--init",), ("--encryption-key-file", "other.key")], ids=" ".join)
def test_the_options_of_a_copy_need_a_repository(laptop, option):
    assert laptop("backup", *option).code == BadInput.exit_code


@pytest.mark.parametrize(
    "words", [("history", "cities", "berlin"), ("export", "cities", "--until", "latest")]
)
def test_a_reader_uses_the_repository_of_the_node(site, laptop, words):
    site.node.must_request("POST", "/admin/archive/flush")

    ended = laptop(*words, "--encryption-key-file", site.key_file)

    assert ended.code == 0, ended.err
    assert "DE" in ended.out


@pytest.mark.parametrize(
    "words",
    [
        ("verify",),
        ("drill",),
        ("wal-list",),
        ("wal-search", "--table", "cities"),
        ("diff", "--from", "1"),
        ("revert", "--from", "1"),
        ("restore", "--until", "latest", "--dry-run"),
        ("restore", "--until", "latest", "--to", "copy", "--as-new-cluster"),
    ],
    ids=" ".join,
)
def test_the_other_readers_find_it_too(site, laptop, monkeypatch, tmp_path, words):
    monkeypatch.chdir(tmp_path)
    site.node.must_request("POST", "/admin/archive/flush")

    ended = laptop(*words, "--encryption-key-file", site.key_file)

    assert ended.code == 0, ended.err


def test_a_reader_never_takes_the_key_file_of_the_node(laptop):
    """That path exists on this machine too."""
    ended = laptop("backup-list")

    assert ended.code == WrongKey.exit_code
    assert "--encryption-key-file" in ended.err


@pytest.mark.parametrize(
    "words",
    [
        ("expire", "--confirm"),
        ("backup-delete", "latest"),
        ("backup-pin", "latest"),
        ("backup-copy", "copy"),
        ("timeline-retire", "1-0000"),
        ("key-change", "new.key"),
        ("repo-create",),
        ("restore", "--until", "latest", "--to", "copy", "--make-latest"),
        ("restore", "--until", "latest", "--data-dir", "data", "--node-id", "n1"),
    ],
    ids=" ".join,
)
def test_a_command_that_changes_backups_or_a_store_must_be_told_the_repository(
    site, monkeypatch, tmp_path, words
):
    monkeypatch.chdir(tmp_path)
    key = () if words == ("repo-create",) else ("--encryption-key-file", site.key_file)

    ended = run_admin((*words, *key), site.variables | site.s3_variables, monkeypatch)

    assert ended.code == BadInput.exit_code
    assert "--repo" in ended.err


@pytest.mark.parametrize("location", ["{root}/backups", "backups", "localhost:{root}/backups"])
def test_a_path_on_the_node_is_not_opened_here(admin, tmp_path, monkeypatch, location):
    """The node has only [backup] repo, and no cluster yet, so no leader reports anything."""
    monkeypatch.chdir(tmp_path)
    created(tmp_path / "backups")
    location = location.format(root=tmp_path)
    server = Server(tmp_path / "server")
    server.config.write_text(f'{server.config.read_text()}[backup]\nrepo = "{location}"\n')

    Member.start(server)
    try:
        server.wait_live()
        ended = admin("backup-list", "--admin", server.admin_url)
    finally:
        server.stop()

    assert (ended.code, ended.out) == (BadInput.exit_code, "")
    assert printed_command(ended.err)[-2:] == ["--repo", location]


@pytest.mark.costly("data loss: a check passes with the backup of another cluster")
def test_a_repository_of_another_cluster_is_not_taken_for_the_nodes(site, tmp_path, monkeypatch):
    """Bug: `export` printed the other cluster's rows, and `backup-verify` passed with its backup.

    Two object stores may have buckets of one name, and this machine's variables select the store.
    """
    site.node.must_request("POST", "/admin/archive/flush")
    other = Server(tmp_path / "other")
    other.config.write_text(f'{other.config.read_text()}[backup]\nrepo = "{REPOSITORY}"\n')
    variables = {"NEUMANN_ADMIN": other.admin_url} | site.s3_variables
    key = "--encryption-key-file", site.key_file

    with environment(site.s3_variables), other.running("--bootstrap"):
        for words in (("backup-list",), ("backup-verify",), ("export", "cities", "--until", "latest")):
            refused = run_admin((*words, *key), variables, monkeypatch)
            assert (refused.code, refused.out) == (WrongHistory.exit_code, "")

        assert "DE" in run_admin(tuple(printed_command(refused.err)), variables, monkeypatch).out


def test_a_node_without_protect_takes_no_backup(online, tmp_path):
    refused = online("backup")

    assert refused.code == RefusedByState.exit_code
    assert "--repo" in printed_command(refused.err)
    assert online("backup", "--repo", created(tmp_path / "backups")).code == 0
    assert neumann.Repository(tmp_path / "backups").list().backups


# --- the variables -------------------------------------------------------------------------------


class Wiretap(Relay):
    """A relay that keeps in `sent` all that the clients have sent."""

    sent = b""

    def passes(self, source: socket.socket, direction: Direction, piece: bytes) -> bool:
        if direction is self.up:
            self.sent += piece
        return True


@pytest.mark.parametrize("source", ["--admin", "--config", "NEUMANN_CONFIG"])
def test_the_variables_do_not_apply_to_another_address(site, server, monkeypatch, tmp_path, source):
    variables = site.variables
    with Wiretap(server.admin_port) as other:
        config = tmp_path / "config.toml"
        config.write_text(f'[node]\nid = "n1"\nadmin_listen = "{other.address}"\n')
        options = {"--admin": (source, other.address), "--config": (source, config), "NEUMANN_CONFIG": ()}
        if source == "NEUMANN_CONFIG":
            variables |= {"NEUMANN_ADMIN": "", source: str(config)}

        ended = run_admin(("tables", *options[source]), variables, monkeypatch)

    assert ended.code == 0, ended.err
    assert other.sent
    assert b"Authorization" not in other.sent


@pytest.mark.parametrize(("scheme", "has_authority"), [("https://", False), ("", False), ("", True)])
def test_a_refused_call_names_the_variables_that_it_has_ignored(site, laptop, scheme, has_authority):
    authority = ("--ca-file", site.node.credentials.ca_file) if has_authority else ()

    refused = laptop("tables", "--admin", f"{scheme}127.0.0.1:{site.node.admin_port}", *authority)

    assert "NEUMANN_ADMIN_TOKEN_FILE" in refused.err
    assert ("NEUMANN_ADMIN_CA_FILE" in refused.err) != has_authority


def test_the_token_of_the_variable_does_not_go_to_connect(site, laptop):
    rpc_port = int(site.node.address.rpartition(":")[2])
    with Wiretap(rpc_port) as other:
        ended = laptop("revert", "--writer", "nobody", "--connect", other.address)

    assert ended.code == BadInput.exit_code
    assert not other.sent


def test_an_option_overrides_its_variable(site, monkeypatch):
    variables = site.variables | {"NEUMANN_ADMIN_TOKEN_FILE": "missing"}

    assert run_admin(("tables",), variables, monkeypatch).code == ConfigError.exit_code
    assert (
        run_admin(("tables", "--token-file", site.node.credentials.token_file), variables, monkeypatch).code
        == 0
    )


@pytest.mark.parametrize(
    ("addresses", "has_authority"),
    [("http://{plain}", True), ("{dead},http://{plain}", True), ("https://{dead},{plain}", False)],
)
def test_no_address_is_plain_if_tls_is_asked_for(site, server, monkeypatch, addresses, has_authority):
    with Wiretap(server.admin_port) as plain:
        variables = site.variables | {
            "NEUMANN_ADMIN": addresses.format(plain=plain.address, dead=dead_address())
        }
        if not has_authority:
            del variables["NEUMANN_ADMIN_CA_FILE"]

        ended = run_admin(("tables",), variables, monkeypatch)

    assert ended.code == BadInput.exit_code
    assert not plain.sent


def test_a_server_knows_the_variables(site):
    assert not unknown_names(site.variables)


def test_the_whole_output_of_token_create_is_recognized(admin, tmp_path):
    output = admin("token-create", "anna", "operate", "--expires", "90d").out
    (tmp_path / "token").write_text(output)

    ended = admin("tables", "--admin", dead_address(), "--token-file", tmp_path / "token")

    assert ended.code == ConfigError.exit_code
    assert "token-create" in ended.err
    assert output.split()[1] not in ended.err


# --- several addresses ---------------------------------------------------------------------------


class LosesResponses(Relay):
    """A relay that passes a request on, and breaks the connection when the response arrives."""

    def passes(self, source: socket.socket, direction: Direction, piece: bytes) -> bool:
        if direction is self.down:
            raise ConnectionResetError
        return True


@pytest.mark.parametrize(
    ("words", "error"), [(("put", "t", "once", "1"), OutcomeUnknown), (("tables",), Unavailable)]
)
def test_a_request_without_a_response_is_not_sent_to_the_next_address(server, admin, words, error):
    with LosesResponses(server.admin_port) as first, Wiretap(server.admin_port) as second:
        ended = admin(*words, "--admin", f"{first.address},{second.address}")

    assert ended.code == error.exit_code
    assert not second.sent


def test_a_node_that_never_finishes_the_handshake_is_skipped_soon(site, monkeypatch):
    monkeypatch.setattr("neumann.cli.http_client._CONNECT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        addresses = f"127.0.0.1:{frozen.getsockname()[1]}, 127.0.0.1:{site.node.admin_port}"
        variables = site.variables | {"NEUMANN_ADMIN": addresses}

        # With the whole time limit for the first address, this would take an hour.
        ended = run_admin(("get", "cities", "berlin", "--timeout", "3600"), variables, monkeypatch)

    assert ended.code == 0, ended.err


def test_the_next_plain_port_is_checked_before_it_gets_the_token(site, admin):
    credentials = site.node.credentials
    with Wiretap(site.node.admin_port) as closed:
        addresses = f"{dead_address()},{closed.address}"
        ended = admin("tables", "--admin", addresses, "--token-file", credentials.token_file)

    assert ended.code == Unavailable.exit_code
    assert closed.sent
    assert credentials.token.encode() not in closed.sent


def test_the_error_names_every_address(admin):
    addresses = [dead_address(), dead_address()]

    ended = admin("backup-list", "--admin", ",".join(addresses))

    assert ended.code == Unavailable.exit_code
    assert all(address in ended.err for address in addresses)


@pytest.mark.parametrize("command", ["reload", "snapshot-list", "verify-checksums"])
def test_a_command_for_one_node_refuses_several(site, laptop, command):
    refused = laptop(command)

    assert refused.code == BadInput.exit_code
    words = [site.node.admin_url if word == "URL" else word for word in printed_command(refused.err)]
    assert laptop(*words).code == 0


def test_rejoin_refuses_several(server, admin):
    addresses = f"{server.admin_url},{dead_address()}"

    assert (
        admin("rejoin", "--yes", "--config", server.config, "--admin", addresses).code == BadInput.exit_code
    )


def test_a_printed_command_has_several_addresses_only_if_it_takes_them():
    flags = NodeFlags(admin="n1,n2")

    assert admin_command("status", on=flags) == "neumann-admin status --admin n1,n2"
    assert admin_command("reload", on=flags) == "neumann-admin reload --admin URL"
