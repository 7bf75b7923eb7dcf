"""A backup into the `protect` directory, which a new store creates with its first upload."""

import pytest

import neumann
from neumann.errors import NotFound
from tests.support.repositories import created

pytestmark = pytest.mark.integration


async def test_a_backup_waits_for_the_directory_of_protect_but_for_no_other(tmp_path):
    async with neumann.open(tmp_path / "data", protect=created(tmp_path / "repo")) as db:
        assert (await db.backup(tmp_path / "repo")).has_log
        with pytest.raises(NotFound):
            await db.backup(tmp_path / "other")
    assert not (tmp_path / "other").exists()
