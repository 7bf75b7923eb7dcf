"""A thaw takes hours, so one command must cover everything that a restore needs."""

import json

import pytest

from neumann.errors import ColdObject
from tests.support.aged_repository import write_aged
from tests.support.bucket import LOCATION, serving
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("storage_class", ["GLACIER", "INTELLIGENT_TIERING"])
@pytest.mark.parametrize("cold", [["wal"], ["tables"], ["wal", "tables"]])
def test_the_error_names_exactly_the_needed_objects(tmp_path, monkeypatch, storage_class, cold):
    root = tmp_path / "bucket"
    write_aged(root, 12, 6)
    monkeypatch.chdir(tmp_path)
    restore = ["wal-replay", "--node-id=n1", "--to=restored", "--until=latest", "--format=json"]
    segments = sorted(f"wal/{path.name}" for path in root.glob("wal/*.wal"))
    files = {"wal": segments, "tables": [f"tables/{path.name}" for path in root.glob("tables/*")]}
    with serving(root) as bucket:
        bucket.cold_class, bucket.cold = storage_class, {key for name in cold for key in files[name]}
        refused = run_admin([*restore, "--repo", LOCATION], bucket.environ, monkeypatch)
        assert refused.code == ColdObject.exit_code, refused
        error = json.loads(refused.err[refused.err.index("{") :])
        named = {path.removeprefix(f"{LOCATION}/") for path in error["detail"]["paths"]}
        assert named == bucket.cold - set(segments[:6])
        assert ("Days" in error["remedy"]) == (storage_class == "GLACIER")
        bucket.cold -= named
        assert run_admin([*restore, "--repo", LOCATION], bucket.environ, monkeypatch).code == 0
