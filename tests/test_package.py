"""The wheel, the sdist and a Git URL, built and installed without access to this checkout."""

from __future__ import annotations

import email
import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from neumann import Repository, __version__
from tests.procedures import readme
from tests.support import programs, remotes
from tests.support.apps import run_example_cluster
from tests.support.cluster import Cluster
from tests.support.environment import download_settings
from tests.support.tiers import in_release

ROOT = Path(__file__).resolve().parents[1]

DATA = {"neumann/py.typed", *(str(path.relative_to(ROOT)) for path in ROOT.glob("neumann/server/console/*"))}

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


def must(*command: str | Path, cwd: Path, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Git repository with the files of this checkout, uncommitted changes included.

    A build writes beside its source, where it would disturb the tests that read the checkout."""
    directory = tmp_path_factory.mktemp("source")
    names = must("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=ROOT).splitlines()
    for name in names:
        if (ROOT / name).is_file():  # a deleted file is listed until the deletion is staged
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, directory / name)
    must("git", "init", cwd=directory)
    must("git", "add", "--all", cwd=directory)
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    must("git", *author, "commit", "--no-gpg-sign", "--message", "Add the source", cwd=directory)
    return directory


@pytest.fixture(scope="module")
def built(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with the sdist, the wheel that was built from it, and the output in `build.log`."""
    directory = tmp_path_factory.mktemp("dist")
    # setuptools warns that PYTHONDONTWRITEBYTECODE is set, which is no fault of the package.
    command = ["env", "-u", "PYTHONDONTWRITEBYTECODE", sys.executable, "-m", "build", "--outdir", ".", source]
    log = directory / "build.log"
    with log.open("w") as output:
        done = subprocess.run(
            command, cwd=directory, env=os.environ | download_settings(), stdout=output, stderr=output
        )
    assert done.returncode == 0, log.read_text()
    return directory


def install(requirement: str | Path, root: Path) -> Path:
    """Install it in a new virtual environment below `root`. Returns the directory of its programs."""
    must(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=root)
    pip = (sys.executable, "-m", "pip", "--python", "venv")
    must(*pip, "install", "--no-compile", requirement, cwd=root, env=os.environ | download_settings())
    return root / "venv/bin"


def wheel_of(built: Path) -> Path:
    return built / f"neumann-{__version__}-py3-none-any.whl"


def test_the_build_prints_no_warning(built: Path) -> None:
    lines = (built / "build.log").read_text().splitlines()
    messages = [line for line in lines if not line.startswith(("adding ", "copying ", "creating "))]
    assert [line for line in messages if re.search("warning|deprecat", line, re.IGNORECASE)] == []


def test_the_wheel_holds_the_product_and_nothing_else(built: Path) -> None:
    with zipfile.ZipFile(wheel_of(built)) as wheel:
        names = set(wheel.namelist())
        info = f"neumann-{__version__}.dist-info"
        metadata = email.message_from_bytes(wheel.read(f"{info}/METADATA"))
    sources = {str(path.relative_to(ROOT)) for path in (ROOT / "neumann").rglob("*.py")}
    assert {name for name in names if not name.startswith(info)} == {*sources, *DATA}
    assert any(name.startswith(info) and name.endswith("LICENSE") for name in names)
    assert (metadata["Name"], metadata["Version"]) == ("neumann", __version__)
    assert metadata["License-Expression"] == "Apache-2.0"
    assert {"server", "cli", "sql", "all"} <= set(metadata.get_all("Provides-Extra", []))


def test_the_sdist_holds_what_a_build_needs(built: Path) -> None:
    with tarfile.open(built / f"neumann-{__version__}.tar.gz") as sdist:
        names = {name.partition("/")[2] for name in sdist.getnames()}
    assert {"pyproject.toml", "README.md", "LICENSE", *DATA} <= names


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with remotes.store() as store:
        for name, value in store.environ.items():
            monkeypatch.setenv(name, value)
        yield


@pytest.mark.usefixtures("s3")
def test_the_base_is_an_embedded_node(built: Path, tmp_path: Path, program_dir: Path) -> None:
    bin_directory = install(wheel_of(built), program_dir)
    assert must(bin_directory / "neumann", "--version", cwd=tmp_path) == f"neumann {__version__}\n"
    example = ROOT / "docs/examples/embedded.py"
    said = must(bin_directory / "python", "-I", example, tmp_path / "data", cwd=tmp_path)
    assert "berlin: 3,426,354 people" in said
    printed = run_example_cluster(bin_directory / "python", tmp_path, tmp_path / "backups")
    assert printed == ["{'country': 'DE'}\n"] * 3
    admin = str(Path(sys.executable).with_name("neumann-admin"))
    without_extra = f"""
import subprocess, sys, neumann.sync
try:
    neumann.sync.open("other", protect="s3://{remotes.BUCKET}/app")
except neumann.NeumannError as error:
    print(error)
with neumann.sync.open("other", shared=True):
    subprocess.run([{admin!r}, "--data-dir", "other", "stats"], stderr=1)
"""
    said = must(bin_directory / "python", "-I", "-u", "-c", without_extra, cwd=tmp_path)
    assert [line.rpartition("; ")[2] for line in said.splitlines()] == [
        "in the clone of neumann, run: pip install '.[s3]'",
        "in the clone of neumann, run: pip install '.[server]'",
    ]
    lacking = subprocess.run([bin_directory / "neumann-admin"], capture_output=True, text=True)
    assert lacking.returncode == 1
    assert (
        lacking.stderr
        == "neumann-admin: click is not installed; in the clone of neumann, run: pip install '.[cli]'\n"
    )


@pytest.mark.usefixtures("s3")
@pytest.mark.parametrize("origin", ["wheel", *in_release("procedures", ["git"])])
def test_with_its_extras_it_runs_the_readme(
    origin: str, source: Path, built: Path, tmp_path: Path, program_dir: Path
) -> None:
    programs.require("curl")
    # The pip of Debian 12 refuses a named Git URL without a host.
    url = wheel_of(built).as_uri() if origin == "wheel" else f"git+file://localhost{source}"
    bin_directory = install(f"neumann[all] @ {url}", program_dir)
    python = bin_directory / "python"
    shown = must(bin_directory / "neumann-admin", "--version", cwd=tmp_path)
    assert shown == f"neumann-admin {__version__}\n"

    printed = {
        block.section: must(python, "-I", "-c", block.text, cwd=tmp_path)
        for block in readme.blocks("python")
        if block.section != "A cluster"
    }
    assert printed == {
        "# neumann": "{'country': 'DE'}\n",
        "Undo a mistake": "{'total': 70, 'status': 'paid'}\n",
    }

    repository = f"s3://{remotes.BUCKET}/app"
    assert run_example_cluster(python, tmp_path, repository) == ["{'country': 'DE'}\n"] * 3
    with Repository(repository).open_at(until="latest") as past:
        assert past.tables() == ["cities"]

    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap", launcher=(bin_directory / "neumann",))
        cluster["n1"].must_request("PUT", "/kv/cities/berlin", {"country": "DE"})
        assert cluster["n1"].must_request("GET", "/kv/cities/berlin") == {"country": "DE"}
        assert "<html" in cluster["n1"].must_request("GET", "/")
