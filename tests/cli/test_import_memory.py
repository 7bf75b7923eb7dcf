"""`import` reads a malformed file in bounded memory."""

import json
import subprocess

import pytest

from neumann.errors import BadInput, NeumannError
from tests.support.cluster import BIN, CommandResult

pytestmark = pytest.mark.integration


def dry_run_in_300_mb(file):
    """Check a file with a command that may use 300 MB of address space."""
    command = [BIN / "neumann-admin", "import", file, "--table", "t", "--dry-run", "--format", "json"]
    limited = ["sh", "-c", 'ulimit -v 300000; exec "$@"', "sh", *command]
    done = subprocess.run(limited, capture_output=True, text=True, check=False)
    return CommandResult(done.returncode, done.stdout, done.stderr)


def with_an_enormous_line(file, before, after):
    """Write a file whose second line has 150 MB."""
    with file.open("wb") as sparse:
        sparse.write(f"{before}\n".encode())
        sparse.seek(150_000_000)
        sparse.write(f"\n{after}\n".encode())
    return file


def test_an_enormous_json_line_is_refused_in_bounded_memory(tmp_path):
    file = with_an_enormous_line(tmp_path / "rows", '{"key": "a", "value": 1}', '{"key": "b", "value": 1}')

    ended = dry_run_in_300_mb(file)

    assert ended.code == NeumannError.exit_code, ended.err
    assert json.loads(ended.err.splitlines()[0])["line"] == 2
    assert ended.json["written"] == 2


@pytest.mark.release
def test_an_enormous_csv_line_refuses_the_file_in_bounded_memory(tmp_path):
    ended = dry_run_in_300_mb(with_an_enormous_line(tmp_path / "rows", "key,n", "b,1"))

    assert ended.code == BadInput.exit_code, ended.err
    assert ended.error["detail"]["line"] == 2


def test_a_row_of_commas_takes_bounded_memory(tmp_path):
    """Bug: each of its empty cells took a tuple, and the import ended in a MemoryError."""
    file = tmp_path / "rows.csv"
    file.write_text("key,a\nk" + "," * 4_000_000 + "\nberlin,1\n")

    ended = dry_run_in_300_mb(file)

    assert ended.code == 0, ended.err
    assert ended.json["written"] == 2
