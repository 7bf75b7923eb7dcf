"""`--output` may name standard output or another descriptor, instead of a file.

`online(*words)` runs `neumann-admin` against a shared server.
"""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("name", ["-", "/dev/stdout", "/dev/fd/1"])
def test_an_export_to_standard_output_has_its_summary_on_standard_error(online, tmp_path, monkeypatch, name):
    """Bug: `-` became a file, and /dev/stdout got the summary among the rows."""
    monkeypatch.chdir(tmp_path)
    assert online("put", "piped", "a", "1").code == 0

    ended = online("export", "piped", "--output", name, "--format", "json")

    assert json.loads(ended.out)["key"] == "a"
    assert json.loads(ended.err) == {"rows": 1, "file": name}
    assert not list(tmp_path.iterdir())


def test_an_export_to_a_descriptor_keeps_what_its_file_has(online, tmp_path):
    """Bug: `--output /dev/stderr 2>>log` replaced the log."""
    assert online("put", "logged", "a", "1").code == 0

    with open(tmp_path / "log", "wb", buffering=0) as log:
        log.write(b"before\n")
        assert online("export", "logged", "--output", f"/dev/fd/{log.fileno()}").code == 0
        log.write(b"after\n")

    before, row, after = (tmp_path / "log").read_text().splitlines()
    assert (before, after) == ("before", "after")
    assert json.loads(row)["key"] == "a"


def test_cluster_info_takes_a_dash_for_standard_output(online, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    assert "members" in json.loads(online("cluster-info", "--output", "-").out)
