"""Runs the blocks of repositories.md, encryption.md and ransomware.md against an S3 server on loopback.

They cover the set-up of S3 and ssh, a versioned bucket, a lifecycle rule, and encryption.
"""

import json
import os
import re
import shlex
import sys
import time
import tomllib
from datetime import UTC, datetime

import botocore.session
import pytest

import neumann
import neumann.sync
from tests.support import programs, remotes
from tests.support.cluster import BIN, Cluster, must
from tests.support.pages import DOCS, blocks
from tests.support.ports import free_ports
from tests.support.repositories import created
from tests.support.site import pattern

pytestmark = pytest.mark.integration

PAGE = DOCS / "guides/repositories.md"
PAGES = PAGE, DOCS / "guides/encryption.md", DOCS / "guides/ransomware.md"


def block_with(word):
    """Return the text of the only block of the three pages that contains `word`."""
    [text] = [block.text for page in PAGES for block in blocks(page) if word in block.text]
    return text


def from_backup_guide(section, language):
    """Return a block of backup-and-restore.md that sets `protect`, with this page's S3 location."""
    guide = blocks(DOCS / "guides/backup-and-restore.md")
    [text] = [block.text for block in guide if (block.section, block.language) == (section, language)]
    return text.replace("/mnt/backup", "s3://backups/neumann")


@pytest.fixture
def run_block(tmp_path, monkeypatch):
    """A function `run(word, replaced)` that runs the page's only block that contains `word`.

    The block's paths lead below `tmp_path`, and `replaced` has further pairs of printed and actual text.
    A configuration block is written to a file and checked. The commands of a console block must print
    what the page shows.
    """

    def bash(script):
        return must(["env", "-C", tmp_path, "bash", "-ec", script], {"PATH": f"{BIN}:{os.environ['PATH']}"})

    def run(word, replaced=()):
        text = block_with(word)
        replacements = {
            "aws ": f"{shlex.join(remotes.aws_command())} ",
            "deploy/": f"{DOCS.parent}/deploy/",
            "/mnt/": f"{tmp_path}/",
            "/etc/neumann/": f"{tmp_path}/etc/",
        }
        for printed, actual in (*replacements.items(), *replaced):
            text = text.replace(printed, actual)

        if text.startswith("[backup]"):
            (tmp_path / "config.toml").write_text(f'[node]\nid = "n1"\ndata_dir = "{tmp_path}/n1"\n{text}')
            monkeypatch.setenv("NEUMANN_CONFIG", str(tmp_path / "config.toml"))  # Later commands read it.
            bash("neumann-admin config-check config.toml")
        elif text.startswith("import "):
            # A base installation lacks the packages of the commands.
            program = f"import sys\nsys.modules.update(click=None, aiohttp=None)\n{text}"
            bash(shlex.join([sys.executable, "-c", program]))
        elif text.startswith("$ "):
            # A trailing backslash continues a command. The lines up to the next prompt are its output.
            for command, shown in re.findall(r"(?m)^\$ ((?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", text):
                output = bash(command)
                assert pattern(shown).fullmatch(output), f"{command}printed\n{output}"
        else:
            bash(text)

    for key, port in zip(("LISTEN", "ADMIN_LISTEN"), free_ports(2), strict=True):
        monkeypatch.setenv(f"NEUMANN_NODE__{key}", f"127.0.0.1:{port}")  # commands look for a running node
    with remotes.store() as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        yield run


def back_up_one_row(directory, location):
    with neumann.sync.open(directory, protect=created(location)) as db:
        db.put("cities", "berlin", "DE")
        db.backup(location)


def set_up_s3(run_block, tmp_path, monkeypatch):
    """Follow the page from an account without a bucket to an empty repository."""
    programs.require("aws")
    must(["env", "-C", tmp_path, *remotes.aws_command(), "s3", "rb", f"s3://{remotes.BUCKET}"])
    run_block("s3 mb")
    assert block_with("ListTheBucket") == (DOCS.parent / "deploy/s3/policy.json").read_text()

    exports = block_with("export ").replace("https://s3.example.com", os.environ["AWS_ENDPOINT_URL"])
    for line in must(["bash", "-ec", f"{exports}env | grep ^AWS_"]).splitlines():
        monkeypatch.setenv(*line.split("=", 1))
    run_block("repo-create --repo s3:")


@pytest.mark.release("procedures")
def test_an_embedded_store_is_set_up_on_s3(run_block, tmp_path, monkeypatch):
    set_up_s3(run_block, tmp_path, monkeypatch)

    program = from_backup_guide("Create a repository", "python")
    without_commands = "import sys\nsys.modules.update(click=None, aiohttp=None)\n"  # a base installation
    must(["env", "-C", tmp_path, sys.executable, "-c", without_commands + program])

    run_block("get cities berlin")  # It must print the program's row.


@pytest.mark.release("procedures")
def test_a_server_is_set_up_on_s3(run_block, tmp_path, monkeypatch):
    for key in ("LISTEN", "ADMIN_LISTEN"):  # These would override the node's own addresses.
        monkeypatch.delenv(f"NEUMANN_NODE__{key}")
    set_up_s3(run_block, tmp_path, monkeypatch)
    config = from_backup_guide("Protect servers", "toml")

    with Cluster(tmp_path, ["n1"], tomllib.loads(config)) as cluster:
        cluster.start("--bootstrap")
        monkeypatch.setenv("NEUMANN_CONFIG", str(cluster["n1"].config))
        run_block("archive-check")


@pytest.mark.release("procedures")
def test_a_repository_is_created_over_ssh(run_block, tmp_path, monkeypatch):
    (tmp_path / "sshd").mkdir()
    with remotes.ssh_host(tmp_path / "sshd") as host:
        monkeypatch.setenv("NEUMANN_SSH", host.environ["NEUMANN_SSH"])
        run_block("repo-create --repo backup:", [("backup:/backups/", f"backup:{tmp_path}/")])

    assert any((tmp_path / "neumann").iterdir())


@pytest.mark.release("procedures")
def test_a_repository_is_created_in_a_directory(run_block, tmp_path):
    run_block("repo-create --repo /mnt/backup")

    assert any((tmp_path / "backup").iterdir())


@pytest.mark.release("procedures")
def test_an_embedded_store_encrypts_its_backups(run_block, tmp_path):
    location = created("s3://backups/neumann")
    (tmp_path / "etc").mkdir()

    run_block("key_create")
    run_block("encryption_key_file=key_file")

    repository = neumann.Repository(location, encryption_key_file=tmp_path / "etc/backup.key")
    with repository.open_at(until="latest") as restored:
        assert restored.get("cities", "berlin").value == {"country": "DE"}


@pytest.mark.release("procedures")
def test_the_key_is_changed(run_block, tmp_path):
    location = "s3://backups/neumann"
    (tmp_path / "etc").mkdir()
    run_block("key-create /etc")
    run_block('encryption_key_file = "')
    old_key = tmp_path / "etc/backup.key"
    with neumann.sync.open(tmp_path / "data", protect=created(location), encryption_key_file=old_key) as db:
        db.put("cities", "berlin", "DE")

    run_block("key-change")

    with neumann.Repository(location, encryption_key_file=tmp_path / "new.key").open_at("latest") as restored:
        assert restored.get("cities", "berlin").value == "DE"


@pytest.mark.release
def test_a_versioned_bucket_survives_the_deletion_of_every_object(run_block, tmp_path, monkeypatch):
    programs.require("aws", "jq", "rclone")
    run_block("put-bucket-versioning")
    back_up_one_row(tmp_path / "data", "s3://backups/neumann")

    # Note a time at which the repository is intact, and then delete every object.
    time.sleep(2.01 - time.time() % 1)  # object versions have times in whole seconds
    before = f"{datetime.now(UTC):%FT%TZ}"
    time.sleep(1.01)
    must(["env", "-C", tmp_path, *remotes.aws_command(), "s3", "rm", "--recursive", "s3://backups/neumann"])

    # The page's rclone command recovers the objects as they were at that time.
    remote = {
        "TYPE": "s3",
        "PROVIDER": "Other",
        "ENDPOINT": os.environ["AWS_ENDPOINT_URL"],
        "ACCESS_KEY_ID": os.environ["AWS_ACCESS_KEY_ID"],
        "SECRET_ACCESS_KEY": os.environ["AWS_SECRET_ACCESS_KEY"],
    }
    for name, value in remote.items():
        monkeypatch.setenv(f"RCLONE_CONFIG_REMOTE_{name}", value)
    run_block("rclone", [("2024-01-15T10:00:00Z", before)])

    # A new machine restores the copy, and backs up to another location.
    for key in ("LISTEN", "ADMIN_LISTEN"):  # These would override the node's own addresses.
        monkeypatch.delenv(f"NEUMANN_NODE__{key}")
    new_location = "s3://backups/recovered"
    with Cluster(tmp_path, ["m1"], {"backup": {"protect": new_location}}) as cluster:
        monkeypatch.setenv("NEUMANN_CONFIG", str(cluster["m1"].config))
        run_block("restore --repo /mnt/rescued", [("$ systemctl stop neumann\n", "")])

        before_start, after_start = block_with("new-backups").split("$ systemctl start neumann\n")
        without_start = "$ systemctl start neumann\n", ""
        run_block(
            "new-backups", [without_start, (after_start, ""), ("s3://new-backups/neumann", new_location)]
        )
        cluster.start()
        run_block("new-backups", [without_start, (before_start, "")])

        assert cluster["m1"].must_request("GET", "/kv/cities/berlin") == "DE"


@pytest.mark.release
def test_object_lock_is_turned_on_and_extended(run_block, tmp_path, monkeypatch):
    programs.require("aws", "jq")
    (tmp_path / "minio").mkdir()
    with remotes.minio(tmp_path / "minio") as minio:
        for name, value in minio.environ.items():
            monkeypatch.setenv(name, value)
        table = {"Bucket": remotes.BUCKET, "Key": "neumann/tables/old"}
        minio.client().put_object(**table, Body=b"rows")

        run_block("put-object-lock-configuration")
        endpoint = minio.environ["AWS_ENDPOINT_URL"]
        run_block("$ deploy/s3/extend-locks", [("extend-locks", f"extend-locks --endpoint-url {endpoint}")])

        assert minio.client().get_object_retention(**table)["Retention"]["Mode"] == "COMPLIANCE"


@pytest.mark.release
def test_the_lifecycle_rule_is_added_to_the_existing_ones(run_block):
    programs.require("aws", "jq")
    client = botocore.session.Session().create_client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
    existing_rule = {
        "ID": "logs",
        "Status": "Enabled",
        "Filter": {"Prefix": "logs/"},
        "Expiration": {"Days": 3},
    }
    client.put_bucket_lifecycle_configuration(
        Bucket=remotes.BUCKET, LifecycleConfiguration={"Rules": [existing_rule]}
    )
    [shipped_rule] = json.loads((DOCS.parent / "deploy/s3/lifecycle.json").read_text())["Rules"]

    # The second run must not add the rule again.
    for _ in range(2):
        run_block("put-bucket-lifecycle-configuration")
        rules = client.get_bucket_lifecycle_configuration(Bucket=remotes.BUCKET)["Rules"]
        assert sorted(rules, key=lambda rule: rule["ID"]) == [existing_rule, shipped_rule]
    run_block("NoncurrentDays")


@pytest.mark.release("procedures")
@pytest.mark.parametrize(
    ("creation", "conversion"), [("key-create /etc", "backup-copy"), ("key_create", "copy_to")]
)
def test_a_plain_repository_gets_an_encrypted_copy(run_block, tmp_path, creation, conversion):
    back_up_one_row(tmp_path / "data", str(tmp_path / "backup"))
    (tmp_path / "etc").mkdir()

    run_block(creation)
    run_block('encryption_key_file = "')
    run_block(conversion, [("s3://offsite/", "s3://backups/")])

    copy = neumann.Repository("s3://backups/neumann", encryption_key_file=tmp_path / "etc/backup.key")
    with copy.open_at(until="latest") as restored:
        assert restored.get("cities", "berlin").value == "DE"


@pytest.mark.release("procedures")
def test_a_running_node_switches_to_the_encrypted_copy(run_block, tmp_path, monkeypatch):
    for key in ("LISTEN", "ADMIN_LISTEN"):  # These would override the node's own addresses.
        monkeypatch.delenv(f"NEUMANN_NODE__{key}")
    plain, key_file = tmp_path / "backup", tmp_path / "etc/backup.key"
    created(plain)
    key_file.parent.mkdir()
    run_block("key-create /etc")

    with Cluster(tmp_path, ["n1"], {"backup": {"protect": str(plain)}}) as cluster:
        node = cluster["n1"]
        cluster.start("--bootstrap")
        node.must_request("PUT", "/kv/cities/before-the-copy", 1)
        node.must_admin("backup")
        run_block("backup-copy", [("s3://offsite/", "s3://backups/")])

        # Only the old repository gets this row before the switch.
        node.must_request("PUT", "/kv/cities/after-the-copy", 1)
        node.must_admin("archive-flush")

        encrypted = {"protect": "s3://backups/neumann", "encryption_key_file": str(key_file)}
        node.write_config({node.id: node.address}, {"backup": encrypted})
        node.must_admin("reload")
        node.must_request("PUT", "/kv/cities/after-the-switch", 1)
        node.must_admin("archive-check")

    copy = neumann.Repository("s3://backups/neumann", encryption_key_file=key_file)
    with copy.open_at(until="latest") as restored:
        keys = {row.key for row in restored.scan("cities")}
    assert keys == {"before-the-copy", "after-the-copy", "after-the-switch"}
