"""The S3 backend works with SeaweedFS and rclone, which the manual lists as tested.

Each test runs against both servers. conda-forge has them as `seaweedfs` and `rclone`.
"""

import contextlib
import json
import os
import subprocess
import time
from random import Random

import botocore.exceptions
import pytest

from neumann.backends.s3 import PART_BYTES, S3Backend
from tests.campaigns.losses.scenario import Disasters, Place
from tests.support import programs, remotes
from tests.support.cluster import Cluster
from tests.support.environment import environment
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.release


def rclone(root, port):
    """Return the command that serves S3 with rclone."""
    programs.require("rclone")
    if b"--auth-key" not in subprocess.run(["rclone", "serve", "s3", "--help"], capture_output=True).stdout:
        pytest.skip("this rclone has no `serve s3`")
    return ["rclone", "serve", "s3", root / "data", f"--addr=127.0.0.1:{port}", "--auth-key=test,test-secret"]


def seaweedfs(root, port):
    """Write the users of SeaweedFS, and return the command that serves S3 with it."""
    programs.require("weed")
    keys = [{"accessKey": "test", "secretKey": "test-secret"}]
    users = {
        "identities": [{"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}]
    }
    (root / "users.json").write_text(json.dumps(users))

    names = [f"{part}.port{grpc}" for part in ("master", "volume", "filer") for grpc in ("", ".grpc")]
    ports = [
        f"-{name}={number}" for name, number in zip([*names, "s3.port.grpc"], free_ports(7), strict=True)
    ]
    return [
        *("weed", "server", "-ip=127.0.0.1", f"-dir={root}/data", "-master.telemetry=false", *ports),
        *("-s3", f"-s3.port={port}", "-s3.port.iceberg=0", f"-s3.config={root}/users.json"),
        *("-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"),
    ]


@pytest.fixture(scope="module", params=[seaweedfs, rclone])
def store(request, tmp_path_factory):
    """A running server with an empty bucket. The value is the function `seaweedfs` or `rclone`."""
    root = tmp_path_factory.mktemp("store")
    server = remotes.Minio(*free_ports(1), secret="test-secret")  # used for its client and environment
    (root / "data").mkdir()
    command = request.param(root, server.port)
    environ = {"HOME": str(root), "PATH": os.environ["PATH"]}

    with contextlib.ExitStack() as stack:
        log = stack.enter_context(open(root / "log", "wb"))
        process = stack.enter_context(
            subprocess.Popen(command, env=environ, cwd=root, stdout=log, stderr=log)
        )
        stack.callback(process.kill)
        stack.enter_context(environment(server.environ))

        # Retry until the server has started.
        deadline = time.monotonic() + 120
        while True:
            try:
                server.client().create_bucket(Bucket=remotes.BUCKET)
                break
            except botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError:
                assert process.poll() is None, (root / "log").read_text()
                assert time.monotonic() < deadline, (root / "log").read_text()
                time.sleep(0.2)
        yield request.param


def test_the_access_check_warns_as_the_guide_says(store, caplog):
    backend = S3Backend(f"s3://{remotes.BUCKET}/check")
    backend.check_access()
    assert len(caplog.records) == (2 if store is rclone else 0), caplog.text

    backend.create("once", b"first")
    with pytest.raises(FileExistsError):
        backend.create("once", b"second")


def test_listings_continue_after_a_missing_name(store):
    location = f"s3://{remotes.BUCKET}/list"
    names = [f"{number:02}" for number in range(0, 20, 2)]
    writer = S3Backend(location)
    for name in reversed(names):
        writer.write(f"wal/{name}", b"1")

    for after in ("0", "04", "11", "19"):
        listed = list(S3Backend(location).list("wal", after=after, limit=2))
        assert listed == [name for name in names if name > after][:2]


def test_a_multipart_upload_is_read_back(store):
    backend = S3Backend(f"s3://{remotes.BUCKET}/large")
    data = Random(1).randbytes(PART_BYTES + 100)

    upload = backend.upload("table")
    upload.write(data)
    upload.commit(lambda file: file.close())

    assert backend.read("table").data == data


def test_a_cluster_is_protected_destroyed_and_restored(store, tmp_path):
    location = f"s3://{remotes.BUCKET}/cluster"
    with Cluster(tmp_path / "cluster", sections={"backup": {"protect": created(location)}}) as cluster:
        cluster.start("--bootstrap")

        # Destroy the cluster under a steady load of writes, and restore it from the bucket.
        loss = Disasters(cluster, Place(location, {}, None)).strike(Random(1), "steady", (5.0, 5.0))
        assert loss.acknowledged > loss.lost
        cluster.members[0].must_admin("archive-check")
