"""`backup-copy --target-profile` copies between two S3 providers with different credentials.

Two local MinIO servers, which check their keys, play the providers. The environment has the credentials of
the source, and an AWS profile those of the target. `Months` builds a repository with daily backups.
"""

import json

import pytest

from neumann import Repository
from neumann.errors import BadInput, ConfigError, Unavailable
from tests.support import remotes
from tests.support.cli import run_admin
from tests.support.months import Months

pytestmark = pytest.mark.integration

LOCATION = f"s3://{remotes.BUCKET}/app"


def profile(name, server, secret):
    """Return a section of the AWS configuration file for this server."""
    return (
        f"[profile {name}]\nendpoint_url = {server.environ['AWS_ENDPOINT_URL']}\nregion = us-east-1\n"
        f"aws_access_key_id = test\naws_secret_access_key = {secret}\n"
    )


def source_policy():
    """Return an IAM policy that may read the source, and write only the records of its copies."""
    bucket = f"arn:aws:s3:::{remotes.BUCKET}"
    allowed = {"ListBucket": bucket, "GetObject": f"{bucket}/*", "PutObject": f"{bucket}/app/records/copy/*"}
    statements = [
        {"Effect": "Allow", "Action": f"s3:{action}", "Resource": resource}
        for action, resource in allowed.items()
    ]
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


@pytest.mark.release
def test_a_profile_reaches_a_bucket_of_the_same_name_at_another_provider(
    tmp_path_factory, tmp_path, monkeypatch
):
    months = Months(tmp_path)
    months.pass_days(2)
    with (
        remotes.minio(tmp_path_factory.mktemp("first")) as first,
        remotes.minio(tmp_path_factory.mktemp("second"), "other-secret") as second,
    ):
        config = tmp_path / "aws-config"
        config.write_text(
            profile("offsite", second, second.secret)
            + profile("wrong-key", second, first.secret)
            + profile("same", first, first.secret)
        )
        for name, value in (first.environ | {"AWS_CONFIG_FILE": str(config)}).items():
            monkeypatch.setenv(name, value)
        newest = Repository(months.path).copy_to(LOCATION).newest_backup

        # A wrong key, the source itself, an unknown profile, and a target outside S3 are refused.
        for name, error in {"wrong-key": Unavailable, "same": BadInput, "unknown": ConfigError}.items():
            with pytest.raises(error):
                Repository(LOCATION).copy_to(LOCATION, target_profile=name)
        with pytest.raises(BadInput):
            Repository(LOCATION).copy_to(tmp_path, target_profile="offsite")

        # The copy needs only minimal rights at the source, where it records its result.
        command = "backup-copy", "--repo", LOCATION, LOCATION, "--backups-only", "--target-profile", "offsite"
        copied = run_admin(command, first.limited_to(source_policy()), monkeypatch)
        assert copied.code == 0, copied.err
        assert [item.newest_backup for item in Repository(LOCATION).list().copies] == [newest]

        # The second provider has the backup.
        for name, value in second.environ.items():
            monkeypatch.setenv(name, value)
        assert [item.id for item in Repository(LOCATION).list().backups] == [newest]
        assert Repository(LOCATION).verify("restore").ok
