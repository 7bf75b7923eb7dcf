"""The commands in README.md, for the tests and scripts that execute them as printed.

    python -m tests.procedures.readme --print SECTION    its sh blocks

A console block has lines `$ command`, each followed by the output that it must print, byte for byte.
test_readme.py, scripts/compose-test and scripts/bare-install-test use this.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from tests.support.cluster import run
from tests.support.environment import isolate

ROOT = Path(__file__).resolve().parents[2]


class Block(NamedTuple):
    """A fenced block: its heading, its language, its text."""

    section: str
    language: str
    text: str


class Spoken(NamedTuple):
    """A command in a console block, and the output that it must print."""

    command: str
    output: str


def blocks(language: str) -> Iterator[Block]:
    """The blocks with that language, from the top."""
    text = (ROOT / "README.md").read_text()
    for part in re.split(r"^## ", text, flags=re.MULTILINE):
        section = part.partition("\n")[0]
        for found, text in re.findall(r"^```(\w*)\n(.*?)^```", part, re.DOTALL | re.MULTILINE):
            if found == language:
                yield Block(section, language, text)


def block(section: str, language: str) -> str:
    """The text of the blocks of that language in a section."""
    texts = [found.text for found in blocks(language) if found.section == section]
    assert texts, f"the section {section!r} has no {language} block"
    return "".join(texts)


def dialogue(text: str) -> list[Spoken]:
    """The commands of a console block, in order."""
    parts = re.split(r"^\$ ", text, flags=re.MULTILINE)
    assert not parts[0], "a console block begins with a command"
    return [Spoken(command, output) for command, _, output in (part.partition("\n") for part in parts[1:])]


def check_text(text: str, replaced: Mapping[str, str] | None = None) -> int:
    """Run a console block. AssertionError if a command prints something else. Returns how many ran.

    `replaced` changes the commands first: an address of this machine for a printed one.
    """
    spoken = dialogue(text)
    for command, output in spoken:
        here = command
        for printed, own in (replaced or {}).items():
            assert printed in here, f"{command!r} has no {printed}"
            here = here.replace(printed, own)
        ended = run(["bash", "-o", "pipefail", "-c", here])
        actual = ended.out if ended.out.endswith("\n") else ended.out + "\n"
        assert ended.code == 0, f"$ {here}\nended with {ended.code}: {ended.err}"
        assert actual == output, f"$ {here}\nprinted   {actual}the page  {output}"
    return len(spoken)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.procedures.readme")
    parser.add_argument("--print", metavar="SECTION", required=True, help="its sh blocks")
    print(block(parser.parse_args().print, "sh"), end="")


if __name__ == "__main__":
    isolate()
    main()
