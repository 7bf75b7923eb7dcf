"""Every name that a row may have is reachable by every command, and does no harm to a terminal."""

from __future__ import annotations

import json

import pytest

from tests.support.cli import Admin, Server

pytestmark = pytest.mark.integration

NAMES = [
    *("two\nlines", "\r", "\t", "\x1b[31m", "\u2028", "\x85", "\ud7ff\ue000", "é", "e\u0301"),
    *(
        "..",
        ".",
        "a/../b",
        "//",
        "a//b",
        "/",
        "~",
        "-x",
        "{x}",
        "%0A",
        "%",
        "+",
        "a;b",
        "a?b#c",
        "'\"`",
        "key",
    ),
]


@pytest.mark.parametrize("name", NAMES)
def test_a_row_with_this_name(online: Admin, name: str) -> None:
    value = json.dumps(name)
    assert online("put", "--", name, name, value).code == 0
    assert json.loads(online("get", "--", name, name).out) == name
    [line] = online("scan", "--format", "json", "--", name).out.rstrip("\n").split("\n")
    assert json.loads(line)["key"] == name
    [line] = (
        online("scan", "--format", "json", "--start", name, "--prefix", name, "--", name)
        .out.rstrip("\n")
        .split("\n")
    )
    quoted = name.replace('"', '""')
    queried = online("query", "--format", "json", f'SELECT key, value FROM "{quoted}"')
    assert queried.json["rows"] == [[name, name]]
    assert online("delete", "--", name, name).code == 0
    assert online("get", "--", name, name).code == 10


STEERING = "\x1b]0;title\x07\x1b[2J\x9b1m\r\n\u202eabc"


def test_nothing_that_is_stored_steers_a_terminal(online: Admin, server: Server) -> None:
    """Bug: `scan` wrote the control characters of a key to the terminal."""
    name = f"k{STEERING}"
    assert online("put", "--", name, name, json.dumps({name: name}, ensure_ascii=False)).code == 0
    quoted = name.replace('"', '""')
    assert online("restore-point", "before").code == 0
    assert online("archive-flush").code == 0
    assert online("pause-writes", "--reason", name).code == 0
    try:
        shown = [
            online(*words)
            for form in ("text", "json")
            for words in (
                ("get", "--format", form, "--", name, name),
                ("get", "--format", form, "--", name, f"absent{name}"),
                ("scan", "--format", form, "--", name),
                ("query", "--format", form, f'SELECT * FROM "{quoted}"'),
                ("query", "--format", form, f'SELECT "{quoted}" FROM "{quoted}" LIMIT nothing'),
                ("cluster-status", "--format", form),
                ("wal-search", "--wal-dir", server.archive, "--table", name, "--format", form),
                ("wal-list", "--wal-dir", server.archive, "--format", form),
                ("put", "--format", form, "--", name, name, name),
                ("put", "--format", form, "--", name, name, "1"),
                (name, "--format", form),
            )
        ]
    finally:
        assert online("resume-writes").code == 0
    lines = [line for ended in shown for line in (ended.out + ended.err).split("\n")]
    assert not [
        line for line in lines if any((ord(c) < 32 and c != "\t") or c in "\x7f\x9b\u202e" for c in line)
    ]
    assert sum("abc" in line for line in lines) >= 16
    assert not [line for line in lines if line.startswith("\\u202eabc")]
