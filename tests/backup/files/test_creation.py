"""No repository is created below a mount point that /etc/fstab lists, but that is not mounted.

`tables(fstab, *mounted)` replaces both tables by files of the test. In them, @ stands for `tmp_path`.
"""

import pytest

import neumann.sync
from neumann import Repository
from neumann.env import mounts
from neumann.errors import RefusedByState
from tests.support.cli import admin

__all__ = ["admin"]

NAS = "nas:/ @/mnt nfs defaults 0 0"


@pytest.fixture
def tables(tmp_path, monkeypatch):
    (tmp_path / "mnt").mkdir()
    (tmp_path / "link").symlink_to("mnt")

    def write(fstab, *mounted):
        lines = [f"device {point} any rw 0 0" for point in ("/", *mounted)]
        for name, text in (("FSTAB", fstab), ("_MOUNTED", "\n".join(lines))):
            (tmp_path / name).write_text(text.replace("@", str(tmp_path.resolve())))
            monkeypatch.setattr(mounts, name, str(tmp_path / name))

    return write


@pytest.mark.parametrize(
    ("fstab", "mounted", "location"),
    [
        pytest.param(NAS, [], "mnt", id="the mount point"),
        pytest.param(NAS, [], "mnt/a/b", id="below it"),
        pytest.param(NAS, ["@"], "mnt/a", id="a higher point is mounted"),
        pytest.param(NAS, ["@/mnt/other"], "mnt/a", id="a sibling is mounted"),
        pytest.param(NAS, [], "link/a", id="the location has a link"),
        pytest.param("nas:/ @/link/ nfs", [], "link/a", id="fstab has a link"),
        pytest.param("nas:/\t@/my\\040disk nfs noauto", [], "my disk/a", id="an escaped space"),
    ],
)
def test_a_missing_mount_is_refused(tmp_path, tables, fstab, mounted, location):
    """Bug: the printed `repo-create` let a store start empty, although the volume had its backups."""
    tables(fstab, *mounted)
    before = set(tmp_path.rglob("*"))

    with pytest.raises(RefusedByState):
        Repository(tmp_path / location).create()

    assert set(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("fstab", "mounted", "location"),
    [
        pytest.param(NAS, ["@/mnt"], "mnt/a", id="mounted"),
        pytest.param(NAS, ["@/mnt/deeper"], "mnt/deeper/a", id="a deeper point is mounted"),
        pytest.param("nas:/ @/link nfs", ["@/mnt"], "link/a", id="mounted through a link"),
        pytest.param("nas:/ @/mnt nfs noauto,x-systemd.automount", [], "mnt/a", id="an automount"),
        pytest.param(NAS, [], "mnt2/a", id="a longer name"),
        pytest.param("tmpfs @/mnt tmpfs defaults", [], "mnt/a", id="a volume that keeps no files"),
        pytest.param(f"  #{NAS}\n\nUUID=1 / ext4\n/swap none swap sw\nbroken", [], "mnt/a", id="other lines"),
    ],
)
def test_any_other_location_is_accepted(tmp_path, tables, fstab, mounted, location):
    tables(fstab, *mounted)

    Repository(tmp_path / location).create()

    assert (tmp_path / location / "neumann-repository").exists()


@pytest.mark.parametrize("file", ["neumann-repository", "wal/any"])
def test_an_existing_repository_is_never_refused(tmp_path, tables, file):
    tables(NAS)
    (tmp_path / "mnt" / file).parent.mkdir(exist_ok=True)
    (tmp_path / "mnt" / file).touch()

    Repository(tmp_path / "mnt").create()


@pytest.mark.integration
def test_a_first_copy_needs_its_mount(tmp_path, tables):
    """Bug: without the record of an earlier copy, it filled the local disk."""
    with neumann.sync.open(tmp_path / "data") as db:
        db.backup(tmp_path / "repo", init=True)
    source = Repository(tmp_path / "repo")

    tables(NAS)
    with pytest.raises(RefusedByState):
        source.copy_to(tmp_path / "mnt")
    assert not list((tmp_path / "mnt").iterdir())

    tables(NAS, "@/mnt")
    source.copy_to(tmp_path / "mnt")
    assert list((tmp_path / "mnt/snapshots").iterdir())


@pytest.mark.integration
def test_every_command_that_creates_a_repository_is_refused(tmp_path, tables, admin):
    tables(NAS)
    location = tmp_path / "mnt/repo"
    with neumann.sync.open(tmp_path / "data") as db, pytest.raises(RefusedByState):
        db.backup(location, init=True)

    config = tmp_path / "config.toml"
    config.write_text(
        f'[node]\nid = "n1"\ndata_dir = "{tmp_path}/new"\nadmin_listen = "127.0.0.1:1"\n'
        f'[backup]\nrepo = "{location}"\n'
    )
    for words in (["repo-create"], ["backup", "--init"], ["init-cluster", "--bootstrap", "--allow-empty"]):
        assert admin(*words, "--config", config).code == RefusedByState.exit_code, words

    assert not location.exists()
