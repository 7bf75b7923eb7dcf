"""docs/guides/security.md, "Roll out TLS": typed on three nodes while programs write, and taken back.

Then everything that works on an open cluster works on the closed one, and its secrets are nowhere.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import neumann
from neumann.errors import Unavailable
from tests.support.cluster import BIN, Cluster, Member, must, run
from tests.support.pages import DOCS

pytestmark = pytest.mark.release("procedures")

PAGE = (DOCS / "guides/security.md").read_text()


class Operator:
    """Types the steps. `files` is where certificates and tokens are made."""

    def __init__(self, cluster: Cluster, files: Path) -> None:
        self.cluster = cluster
        self.files = files
        self.keys: dict[str, str] = {}

    def typed(self, command: str, **words: str) -> str:
        """Type the command that the page has for this verb, with these words in place of its own."""
        [line] = re.findall(rf"`(neumann-admin {command} [^`]*)`", PAGE)
        line = re.sub(r"10\.0\.0\.\d", "127.0.0.1", line)
        for printed, own in words.items():
            line = line.replace(printed, own)
        return must(["sh", "-c", f'cd "{self.files}" && "{BIN}"/{line}'])

    async def set(self, **keys: str | None) -> None:
        """Change keys of [security] on all nodes, and reload each."""
        for key, value in keys.items():
            self.keys.pop(key, None)
            if value is not None:
                self.keys[key] = value
        await asyncio.gather(*(asyncio.to_thread(self._set, member) for member in self.cluster.members))

    def _set(self, member: Member) -> None:
        etc = member.config.parent
        for path in self.files.rglob("*"):
            if path.is_file() and path.name != "ca.key" and path.stem in (member.id, "ca", "tokens"):
                shutil.copy(path, etc / path.name)
        text = re.sub(r"\[security\][^\[]*", "", member.config.read_text())
        lines = [f'{key} = "{value}"' for key, value in self.keys.items()]
        own = "\n".join(lines).replace("/etc/neumann/n1", f"/etc/neumann/{member.id}")
        member.config.write_text(f"{text}[security]\n{own.replace('/etc/neumann', str(etc))}\n")
        output = must([BIN / "neumann-admin", "reload"], {"NEUMANN_CONFIG": str(member.config)})
        assert "changed" in output
        assert "restart" not in output


@asynccontextmanager
async def writing(contact: str, **access: str) -> AsyncIterator[None]:
    """A program that writes all the time; the first failure is raised."""
    ending = asyncio.Event()
    written = 0

    async def write(store: neumann.Client) -> None:
        nonlocal written
        while not ending.is_set():
            await store.put("t", f"k{written % 100}", written)
            written += 1

    async with neumann.connect(contact, **access) as store:
        writers = asyncio.gather(*(write(store) for _ in range(4)))
        try:
            yield
        finally:
            ending.set()
            await writers
    assert written > 0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """An open cluster that protects itself."""
    sections = {"backup": {"protect": str(tmp_path / "backups")}, "security": {"insecure": True}}
    (tmp_path / "files").mkdir()
    with Cluster(tmp_path / "cluster", sections=sections, is_closed=False) as running:
        running.start("--bootstrap")
        running.wait_voters(3)
        yield running


@pytest.mark.timeout(180)
async def test_three_nodes_are_closed_and_opened_again(cluster: Cluster, tmp_path: Path) -> None:
    operator = Operator(cluster, tmp_path / "files")
    printed = operator.typed("cert-create")
    files = dict(re.findall(r'^(tls_\w+) = "(.*)"', printed, re.MULTILINE))
    access = {"ca_file": str(tmp_path / "files/certs/ca.pem")}
    async with writing(cluster.contact):
        await operator.set(tls="accept", **files)
        await operator.set(tls="prefer")
        created = operator.typed("token-create", NAME="program", ROLE="write")
        access["token"] = created.split()[1]
        nightly = operator.typed("token-create", NAME="nightly", ROLE="backup").split()[1]
        await operator.set(tokens_file="/etc/neumann/tokens")
    async with writing(cluster.contact, **access):
        await operator.set(tls="require")
        with pytest.raises(Unavailable, match='if it has tls = "require", connect with ca_file='):
            await neumann.connect(cluster.contact, timeout_s=1).__aenter__()
        await asyncio.to_thread(check_closed, cluster, tmp_path, nightly)
        check_secrets(cluster, tmp_path, [access["token"], nightly])
        await operator.set(tls="prefer")
    async with writing(cluster.contact):
        await operator.set(tokens_file=None)
        await operator.set(tls="accept")
        await operator.set(tls="off")


def check_closed(cluster: Cluster, root: Path, token: str) -> None:
    """From another machine: a backup and the log. On a node: neumann-admin, and what `protect` runs."""
    (root / "nightly").touch(0o600)
    (root / "nightly").write_text(token)
    url = cluster["n2"].admin_url.replace("http:", "https:")
    away = ("--admin", url, "--ca-file", root / "files/certs/ca.pem", "--token-file", root / "nightly")
    (root / "away/wal").mkdir(parents=True)
    must([BIN / "neumann-admin", *away, "wal-receive", root / "away/wal", "--once"])
    must([BIN / "neumann-admin", *away, "backup-create", "--repo", root / "backups"])
    refused = run([BIN / "neumann-admin", *away, "leader-transfer", "--to", "n1"])
    assert refused.code != 0
    assert "needs a token with the role operate" in refused.err
    here = {"NEUMANN_CONFIG": str(cluster["n3"].config)}
    deadline, protect = time.monotonic() + 60, {}
    while not protect.get("last_verified"):
        assert time.monotonic() < deadline, protect
        status = json.loads(run([BIN / "neumann-admin", "cluster-status", "--format", "json"], here).out)
        protect = status["archive"]["protect"]
    assert status["certificate_expires"]
    assert not protect["last_error"]


def check_secrets(cluster: Cluster, root: Path, tokens: list[str]) -> None:
    """No token and no key is in a backup, a log, an answer, a data directory, or a command line."""
    keys = [path.read_text().splitlines()[2] for path in (root / "files/certs").glob("*.key")]
    secrets = [*tokens, *keys]
    assert len(secrets) == 6
    directories = [root / "backups", root / "away", *(member.data for member in cluster.members)]
    files = [path for directory in directories for path in directory.rglob("*") if path.is_file()]
    files += [member.log for member in cluster.members] + list(Path("/proc").glob("[0-9]*/cmdline"))
    for path in files:
        data = read(path)
        assert not [path for secret in secrets if secret.encode() in data]
    here: dict[str, Any] = {"NEUMANN_CONFIG": str(cluster["n1"].config)}
    for command in ("cluster-info", "reload", "stats"):
        output = must([BIN / "neumann-admin", command], here)
        assert not [secret for secret in secrets if secret in output]


def read(path: Path) -> bytes:
    """Its bytes; b"" if it has gone meanwhile."""
    try:
        return path.read_bytes()
    except OSError:
        return b""
