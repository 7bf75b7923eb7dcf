"""After the loss of its repository, a store with rows continues once `repo-create` has run, and no sooner."""

import shutil
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import Unavailable
from tests.embedded.driving import keys
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(key, **settings):
    with neumann.sync.open("data", protect="repo", timeout_s=1, **settings) as db:
        db.put("t", key, 1)


def delete_folders():
    """Run `rm -rf repo/*/`, which spares the mark of `repo-create`."""
    for path in Path("repo").iterdir():
        if path.is_dir():
            shutil.rmtree(path)


def assert_refused_until_created(**settings):
    with pytest.raises(Unavailable) as refused:
        write("refused", **settings)
    assert refused.value.remedy.count(f"neumann-admin repo-create --repo {Path('repo').absolute()}") == 1

    neumann.Repository("repo").create()
    write("after", **settings)

    repository = neumann.Repository("repo", encryption_key_file=settings.get("encryption_key_file"))
    with repository.open_at(until="latest") as latest:
        assert {"before", "after"} <= set(keys(latest))


def test_the_first_example_continues_after_its_backups_were_deleted():
    """Bug: the refusal named no command, and the next one named a command that needs an open store."""
    write("before", restore_if_missing=True)
    shutil.rmtree("repo")

    assert_refused_until_created(restore_if_missing=True)


@pytest.mark.release("procedures")
def test_a_mark_that_survives_a_wipe_accepts_no_store_until_it_is_renewed():
    neumann.Repository.key_create("key")
    created(Path("repo").absolute())
    write("before", encryption_key_file="key")

    # A second `repo-create` beside the log must not make the mark new again.
    neumann.Repository("repo").create()
    delete_folders()

    assert_refused_until_created(encryption_key_file="key")
