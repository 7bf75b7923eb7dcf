"""A restore from cold storage names all the objects that it needs, and no others, in one error.

An object in an archive storage class cannot be read until it is thawed. That takes hours, so one command must
cover everything. `serving` runs a local S3 server, which refuses to read the keys in `bucket.cold`.
"""

import json

import pytest

from neumann.errors import ColdObject
from tests.support.aged_repository import write_aged
from tests.support.bucket import LOCATION, serving
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("storage_class", ["GLACIER", "INTELLIGENT_TIERING"])
@pytest.mark.parametrize("cold", [["wal"], ["tables"], ["wal", "tables"]], ids=" and ".join)
def test_the_error_names_exactly_the_needed_objects(tmp_path, monkeypatch, storage_class, cold):
    root = tmp_path / "bucket"
    write_aged(root, segments=12, per_backup=6)
    monkeypatch.chdir(tmp_path)
    restore = ["wal-replay", "--node-id=n1", "--to=restored", "--until=latest", "--format=json"]
    segments = sorted(f"wal/{path.name}" for path in root.glob("wal/*.wal"))
    files = {"wal": segments, "tables": [f"tables/{path.name}" for path in root.glob("tables/*")]}

    with serving(root) as bucket:
        bucket.cold_class = storage_class
        bucket.cold = {key for name in cold for key in files[name]}

        refused = run_admin([*restore, "--repo", LOCATION], bucket.environ, monkeypatch)
        assert refused.code == ColdObject.exit_code, refused

        # The six segments before the backup are not needed.
        error = json.loads(refused.err[refused.err.index("{") :])
        named = {path.removeprefix(f"{LOCATION}/") for path in error["detail"]["paths"]}
        assert named == bucket.cold - set(segments[:6])
        assert ("Days" in error["remedy"]) == (storage_class == "GLACIER")

        # Thawing the named objects is enough.
        bucket.cold -= named
        assert run_admin([*restore, "--repo", LOCATION], bucket.environ, monkeypatch).code == 0
