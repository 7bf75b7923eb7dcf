"""`verify-checksums` and docs/internals/format.md agree with the declarations of a node's small files."""

import re

import pytest

from neumann.env.disk import RealDisk
from neumann.format.names import Paths
from neumann.format.small_files import FILES, Verified
from neumann.offline.tools.verify_directory import verify_directory
from tests.format.page import PAGE

DECLARED = {file.name for file in FILES}
WITHOUT_CHECKSUM = {"lock", "raft/was-encrypted"}
DIRECTORIES = {"raft", "raft/wal", "raft/snapshots", "store", "aside", "scratch"}


def files_on_the_page():
    """Return the files with a fixed name in the page's tree of a data directory, except the hidden ones."""
    tree = PAGE.read_text().partition("<data_dir>/\n")[2].partition("```")[0]
    files, directory = set(), ""
    for indent, name in re.findall(r"^( {2}| {4})(\S+)", tree, re.MULTILINE):
        if len(indent) == 2:
            directory = name if name.endswith("/") else ""
        files.add(name if len(indent) == 2 else directory + name)
    return {name for name in files if re.fullmatch(r"((raft|store|scratch)/)?[a-z][a-z.-]*", name)}


def test_the_page_lists_exactly_the_declared_files():
    assert files_on_the_page() - WITHOUT_CHECKSUM == DECLARED


def test_each_path_of_a_data_directory_is_declared():
    paths = Paths("/data")
    names = {getattr(paths, name).removeprefix("/data/") for name in Paths.__slots__ if name != "root"}

    assert names - DIRECTORIES - WITHOUT_CHECKSUM <= DECLARED


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_a_corrupt_file_is_reported_with_a_remedy_unless_it_is_never_verified(tmp_path, file):
    for directory in ("raft", "store", "scratch"):
        (tmp_path / directory).mkdir()
    path = tmp_path / file.name
    path.write_bytes(b"garbage")

    report = verify_directory(RealDisk(), str(tmp_path))

    reported = [corruption.path for corruption in report.corruption if corruption.remedy]
    assert reported == ([] if file.verified is Verified.NEVER else [str(path)])
