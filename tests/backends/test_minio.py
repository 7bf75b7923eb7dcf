"""The files in deploy/s3/ and a whole cluster against MinIO, which enforces what moto only accepts."""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from random import Random

import pytest

from neumann.backends.s3 import S3Backend
from neumann.errors import AccessDenied
from tests.campaigns.losses.scenario import Disasters, Place, environment
from tests.support import remotes
from tests.support.cluster import Cluster

DEPLOY = Path(__file__).resolve().parents[2] / "deploy/s3"


@pytest.fixture
def location():
    return f"s3://{remotes.BUCKET}/{uuid.uuid4()}"


@pytest.fixture
def policy(location):
    """The shipped policy, for exactly this repository."""
    return (DEPLOY / "policy.json").read_text().replace("backups/neumann", location.removeprefix("s3://"))


def test_the_policy_allows_every_needed_operation_and_deletes_keep_versions(minio, policy, location):
    with environment(minio.limited_to(policy)):
        backend = S3Backend(location)
        assert not backend.exists("")
        backend.check_access()
        backend.abort_uploads(2**63)
        version = backend._object_request("put_object", "a", Body=b"backup")["VersionId"]
        assert backend.exists("")
        backend.remove_all(["a"])
        assert backend.list() == {}
        assert backend._object_request("get_object", "a", VersionId=version)["Body"].read() == b"backup"


@pytest.mark.parametrize("permission", ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject"])
def test_the_access_check_names_a_missing_permission(minio, policy, location, permission):
    lacking = minio.limited_to(policy.replace(permission, "s3:GetBucketLocation"))
    with environment(lacking), pytest.raises(AccessDenied) as denied:
        S3Backend(location).check_access()
    assert denied.value.detail["permission"] == permission
    with environment(minio.environ):
        assert S3Backend(location).list("records/access") == {}


def test_the_lifecycle_rule_is_accepted(minio):
    rules = json.loads((DEPLOY / "lifecycle.json").read_text())
    minio.client().put_bucket_lifecycle_configuration(Bucket=remotes.BUCKET, LifecycleConfiguration=rules)
    [rule] = minio.client().get_bucket_lifecycle_configuration(Bucket=remotes.BUCKET)["Rules"]
    assert rule["NoncurrentVersionExpiration"] == rules["Rules"][0]["NoncurrentVersionExpiration"]


def test_an_encrypted_cluster_is_protected_destroyed_and_restored(
    minio, policy, location, key_file, tmp_path
):
    sections = {"backup": {"protect": location, "encryption_key_file": key_file}}
    with environment(minio.limited_to(policy)), Cluster(tmp_path / "cluster", sections=sections) as cluster:
        cluster.start("--bootstrap")
        loss = Disasters(cluster, Place(location, {}, None)).strike(Random(1), "steady", (1.0, 1.0))
        assert loss.acknowledged > loss.lost
        cluster.members[0].must_admin("archive-check")
        assert list(S3Backend(location).list()) == ["encrypted"]
