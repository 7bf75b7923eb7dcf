"""docs/guides/standard-tools.md, typed: lines that work do, and those that can't say what the page says.

ssh, scp and aws are the real ones, with an sshd and an S3 server on loopback.
"""

from __future__ import annotations

import re
import shutil
import time
import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests import distant, tools
from tests.procedures.pages import DOCS, blocks
from tests.procedures.site import NODES, Site, Typed

PAGE = DOCS / "guides/standard-tools.md"
TARBALL = "neumann-backup-*.tar.gz"
_ANSIBLE = re.compile(r'ansible "?([\w,]+)"? -m (systemd|shell) -a "(.*)"')


class ByHand(Site):
    """The same machines, with ansible and `ssh node1 systemctl`, which a test can't have as they are."""

    def type(self, typed: Typed, line: int) -> str:
        if match := _ANSIBLE.fullmatch(typed.command.strip()):
            names = NODES if match[1] == "all" else match[1].replace("node", "n").split(",")
            verb = {"name=neumann state=stopped": "stop", "name=neumann state=started": "start"}.get(match[3])
            command = f"systemctl {verb} neumann" if match[2] == "systemd" else match[3]
            return super().type(Typed(tuple(names), f"{command}\n", ""), line)
        if match := re.fullmatch(r"ssh node(\d) (systemctl .*)\n", typed.command):
            return super().type(Typed((f"n{match[1]}",), match[2], ""), line)
        return super().type(typed, line)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ByHand]:
    tools.require("curl", "rsync", "aws")
    repository = tmp_path / "backup/backups/neumann"
    [config] = [block for block in blocks(PAGE) if block.language == "toml"]
    made = ByHand(tmp_path, PAGE, tomllib.loads(config.text.replace("/mnt/backup", str(repository))))
    for name in ("wal", "snapshots"):
        (repository / name).mkdir(parents=True)
    (tmp_path / "sshd").mkdir()
    with distant.ssh_host(tmp_path / "sshd") as host, distant.store() as bucket:
        host.config.write_text(host.config.read_text().replace("Host backup", "Host backup node1"))
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        made.program("ssh", f'exec /usr/bin/ssh -F {host.config} "$@"')
        made.program("scp", f'exec -a scp /usr/bin/scp -F {host.config} "$@"')
        made.program("aws", f'exec {shutil.which("aws")} --endpoint-url "$AWS_ENDPOINT_URL" "$@"')
        made.program("watch", 'exec sh -c "$1"')  # once
        # An archive of a machine's directory has its paths as on that machine.
        made.environ = {"TAR_OPTIONS": f"--transform=s,^{str(tmp_path)[1:]}/n1/,,"}
        made.replaced = {"sleep 10": "true"}
        try:
            yield made
        finally:
            made.close()


@pytest.mark.timeout(300)
def test_the_page(site: ByHand) -> None:
    site.cluster.start("--bootstrap")
    site.cluster.wait_voters(3)
    for number in range(20):
        site.put(f"k{number:02}", number)
    site.section("Snapshot while clients write")
    site.section("Full backup in one file")
    backed_up = site.rows(site.cluster)
    [tarball] = (site.root / "n1/tmp").glob(TARBALL)
    tarball.rename(site.repository / tarball.name)
    site.put("later", 1)
    site.section("Check")
    site.section("Delete old backups")

    wanted = site.rows(site.cluster)
    time.sleep(1.01 - time.time() % 1)
    site.replaced["2024-01-15T10:30:00Z"] = f"{datetime.now(UTC):%FT%TZ}"
    time.sleep(0.01)
    site.put("accident", 1)
    site.cluster["n1"].must_admin("archive-flush")
    site.section("Go back to a moment by hand")
    site.cluster.wait_voters(3)
    assert site.rows(site.cluster) == wanted

    site.section("Restore a full backup")
    site.cluster.wait_voters(3)
    assert site.rows(site.cluster) == backed_up
    site.cluster.stop()

    latest = f"s3://{distant.BUCKET}/neumann/latest.tar.gz"
    site.type(Typed(("n1",), f"aws s3 cp --quiet /mnt/backup/{TARBALL} {latest}\n", ""), 0)
    site.section("A new site")
    assert site.rows(site.new_cluster) == backed_up
    assert not site.wrong, "\n\n".join(site.wrong)
