"""Every client names its sessions in the log."""

import subprocess
import sys

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput
from neumann.format import command
from neumann.format.naming import Writer, encode_naming, name_like, read_naming

_PRINT_NAME = "from neumann.env.identity import program_name; print(program_name())"


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["shop/job.py"], "job.py"),
        (["-m", "shop.job"], "shop.job"),
        (["-m", "shop"], "shop"),
        (["shop"], "shop"),
        (["-c", _PRINT_NAME], "python"),
        (["-"], "python"),
    ],
)
def test_the_name_is_that_of_the_file_or_module(tmp_path, words, name):
    (tmp_path / "shop").mkdir()
    for file in ("job.py", "__main__.py"):
        (tmp_path / "shop" / file).write_text(f"import sys; del sys.argv[0]; {_PRINT_NAME}")
    words = [sys.executable, *words, "--password=secret"]
    assert subprocess.check_output(words, cwd=tmp_path, input=_PRINT_NAME, text=True).strip() == name


@pytest.mark.parametrize("file", ["a:b.py", "unnamed", "two words\n", "\udcff.py", "\U0001f600" * 300])
def test_any_file_has_a_name_that_a_node_accepts(file):
    writer = Writer(name_like(file), 5)
    assert read_naming(command.check(encode_naming(7, writer), command.Limits())) == (7, writer)


@pytest.mark.parametrize("name", ["", "a:1", "unnamed", "a\n", "x" * 101, 7])
def test_an_invalid_name_is_refused_before_anything_is_created(tmp_path, name):
    with pytest.raises(BadInput):
        neumann.sync.open(tmp_path / "data", writer=name)
    with pytest.raises(BadInput):
        neumann.sync.connect("127.0.0.1:7878", writer=name)
    assert not list(tmp_path.iterdir())


def test_a_low_limit_on_keys_does_not_stop_the_writes(tmp_path):
    with neumann.sync.open(tmp_path / "data", shared=True, key_bytes_max=16, writer="x" * 20) as db:
        assert db.put("t", "k", 1) == db.get("t", "k").revision
