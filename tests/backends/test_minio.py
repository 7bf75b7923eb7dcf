"""The policies and scripts in deploy/s3/, and a whole cluster, work against MinIO.

Unlike moto, the usual S3 mock, MinIO enforces policies and Object Lock. `minio.environ` has the
administrator's credentials, and `minio.limited_to(policy)` returns environment variables with credentials
that have only that policy.
"""

import json
import os
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pytest
import yaml

import neumann.sync
from neumann.backends.s3 import S3Backend
from neumann.errors import AccessDenied
from tests.campaigns.losses.scenario import Disasters, Place
from tests.support import programs, remotes
from tests.support.cluster import BIN, Cluster, must
from tests.support.environment import environment
from tests.support.repositories import created

pytestmark = pytest.mark.integration

DEPLOY = Path(__file__).resolve().parents[2] / "deploy/s3"
FAR_FUTURE_NS = 2**63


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
        backend.abort_uploads(FAR_FUTURE_NS)

        version = backend._object_request("put_object", "a", Body=b"backup")["VersionId"]
        assert backend.exists("")

        backend.remove_all(["a"])
        assert backend.list() == {}
        assert backend._object_request("get_object", "a", VersionId=version)["Body"].read() == b"backup"


@pytest.mark.parametrize("permission", ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject"])
def test_the_access_check_names_a_missing_permission(minio, policy, location, permission):
    # Replace the permission by a harmless one.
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


@pytest.mark.release("procedures")
def test_an_encrypted_cluster_is_protected_destroyed_and_restored(
    minio, policy, location, key_file, tmp_path
):
    sections = {"backup": {"protect": location, "encryption_key_file": key_file}}
    with environment(minio.limited_to(policy)), Cluster(tmp_path / "cluster", sections=sections) as cluster:
        created(location)
        cluster.start("--bootstrap")

        # Destroy the cluster under a steady load of writes, and restore it from the bucket.
        loss = Disasters(cluster, Place(location, {}, None)).strike(Random(1), "steady", (1.0, 1.0))
        assert loss.acknowledged > loss.lost
        cluster.members[0].must_admin("archive-check")
        assert sorted(S3Backend(location).list()) == ["encrypted", "neumann-repository"]


def aws_profile(name, environ):
    """Return a section of an AWS configuration file with the endpoint and credentials in `environ`."""
    keys = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
    lines = [f"[{name}]", "region = us-east-1", f"endpoint_url = {environ['AWS_ENDPOINT_URL']}"]
    return "\n".join([*lines, *(f"{key.lower()} = {environ[key]}" for key in keys), ""])


@pytest.mark.release("procedures")
def test_the_off_site_job_writes_only_its_record_at_the_source(minio, policy, location, key_file, tmp_path):
    # The job has two AWS profiles: a restricted one for the source, and one for the target.
    source = f"{location}-source"
    source_policy = (DEPLOY / "copy-source-policy.json").read_text()
    at_source = minio.limited_to(source_policy.replace("backups/neumann", source.removeprefix("s3://")))
    profiles = aws_profile("default", at_source) + aws_profile("profile offsite", minio.limited_to(policy))
    (tmp_path / "aws-config").write_text(profiles)

    # Fill the source repository.
    with environment(minio.environ):
        with neumann.sync.open(
            tmp_path / "data", protect=created(source), encryption_key_file=key_file
        ) as db:
            db.put("t", "k", 1)
            db.backup(source)
        must([BIN / "neumann-admin", "backup-verify", "--repo", source, "--encryption-key-file", key_file])

    # Run the command of the shipped Kubernetes job twice.
    job = yaml.safe_load((DEPLOY.parent / "kubernetes/offsite.yaml").read_text())["spec"]["jobTemplate"]
    [container] = job["spec"]["template"]["spec"]["containers"]
    command = [word.replace("/run/neumann/backup.key", str(key_file)) for word in container["args"]]
    environ = [f"PATH={BIN}:{os.environ['PATH']}", f"HOME={tmp_path}", "AWS_EC2_METADATA_DISABLED=true"]
    environ += [f"SOURCE={source}", f"TARGET={location}", f"AWS_CONFIG_FILE={tmp_path}/aws-config"]
    for _ in range(2):
        must(["env", "--ignore-environment", *environ, *command])

    # The job has left its record at the source, where it can neither add nor delete log files.
    with environment(at_source):
        backend = S3Backend(f"{source}/encrypted")
        assert backend.list("records/copy")
        with pytest.raises(AccessDenied):
            backend.write("wal/forged", b"")
        with pytest.raises(AccessDenied):
            backend.remove(f"wal/{min(backend.list('wal'))}")

    # The copy can be restored.
    with environment(minio.environ):
        copy = neumann.Repository(location, encryption_key_file=key_file)
        with copy.open_at(until="latest") as restored:
            assert restored.get("t", "k").value == 1


@pytest.mark.release
def test_the_lock_of_an_old_table_file_is_extended(minio):
    programs.require("aws", "jq")
    client = minio.client()
    table = {"Bucket": remotes.BUCKET, "Key": "neumann/tables/old"}
    now = datetime.now(UTC)
    client.put_object(**table, Body=b"rows")
    client.put_object_retention(
        **table, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": now + timedelta(days=1)}
    )

    # In the checkout, .python-version would hide an `aws` that pyenv has for another Python.
    script = DEPLOY / "extend-locks"
    must(["env", "-C", "/", script, "--endpoint-url", minio.environ["AWS_ENDPOINT_URL"]], minio.environ)

    assert client.get_object_retention(**table)["Retention"]["RetainUntilDate"] > now + timedelta(days=21)
