"""A start, `init-cluster` and a backup get one answer to whether a location has been used."""

import pytest

from neumann.backends import creation_mark
from neumann.backup.files.access import backends_of, create_repository
from neumann.backup.files.contents import Contents, contents_of, has_repository, is_used
from neumann.runtime import file_env


@pytest.mark.parametrize("root", ["", "encrypted"])
@pytest.mark.parametrize(
    ("file", "shows_use"),
    [
        ("wal/any", True),
        ("snapshots/1-1/manifest", True),
        ("records/claim/used", True),
        pytest.param("records/backup/1-1.json", True, id="bug: init-cluster overlooked the records"),
        ("records/claim/owner.tmp", False),
        ("wal/.DS_Store", False),
        ("lost+found/any", False),
    ],
)
def test_all_questions_see_the_same_files(tmp_path, root, file, shows_use):
    path = tmp_path / root / file
    path.parent.mkdir(parents=True)
    path.touch()
    env, location = file_env(), str(tmp_path)

    assert is_used(backends_of(env), location) == shows_use
    assert has_repository(backends_of(env), location) == shows_use
    assert contents_of(env, location, "") is (Contents.BACKUPS if shows_use else Contents.NO_REPOSITORY)


def test_the_mark_is_unused_only_after_a_creation_without_log(tmp_path):
    backend = backends_of(file_env()).backend(str(tmp_path))
    assert not creation_mark.is_unused(backend)

    create_repository(str(tmp_path))
    assert creation_mark.is_unused(backend)

    backend.write("wal/any", b"")
    creation_mark.use(backend)
    create_repository(str(tmp_path))
    assert not creation_mark.is_unused(backend)

    backend.remove("wal/any")
    assert not creation_mark.is_unused(backend)
    create_repository(str(tmp_path))
    assert creation_mark.is_unused(backend)
