"""Extracts the code blocks of README.md, for the tests and scripts that execute them as printed.

    python -m tests.procedures.readme --print SECTION    prints the sh blocks of that section

A console block has lines `$ command`, each followed by the output that it must print, byte for byte.
Only `...` stands for any text within a line, such as a time.
Its users include test_readme.py, scripts/compose-test and scripts/bare-install-test.
"""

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
    """Yield the README's blocks in that language, from the top."""
    readme = (ROOT / "README.md").read_text()
    for part in re.split(r"^## ", readme, flags=re.MULTILINE):
        section = part.partition("\n")[0]
        for block_language, text in re.findall(r"^```(\w*)\n(.*?)^```", part, re.DOTALL | re.MULTILINE):
            if block_language == language:
                yield Block(section, language, text)


def block(section: str, language: str) -> str:
    """Return the joined text of a section's blocks in that language."""
    texts = [candidate.text for candidate in blocks(language) if candidate.section == section]
    assert texts, f"the section {section!r} has no {language} block"
    return "".join(texts)


def dialogue(text: str) -> list[Spoken]:
    """Split a console block into its commands and their outputs."""
    before, *parts = re.split(r"^\$ ", text, flags=re.MULTILINE)
    assert not before, "a console block begins with a command"

    commands = []
    for part in parts:
        command, _, output = part.partition("\n")
        commands.append(Spoken(command, output))
    return commands


def check_text(text: str, replaced: Mapping[str, str] | None = None) -> int:
    """Run a console block, and assert that each command prints its output. Returns the number of commands.

    `replaced` maps text in the commands, such as a printed address, to its replacement on this machine.
    """
    commands = dialogue(text)
    for command, output in commands:
        adapted = command
        for printed, replacement in (replaced or {}).items():
            assert printed in adapted, f"{command!r} has no {printed}"
            adapted = adapted.replace(printed, replacement)

        ended = run(["bash", "-o", "pipefail", "-c", adapted])
        actual = ended.out if ended.out.endswith("\n") else ended.out + "\n"
        assert ended.code == 0, f"$ {adapted}\nended with {ended.code}: {ended.err}"
        expected = ".*".join(map(re.escape, output.split("...")))
        assert re.fullmatch(expected, actual), f"$ {adapted}\nprinted   {actual}the page  {output}"
    return len(commands)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.procedures.readme")
    parser.add_argument("--print", metavar="SECTION", required=True, help="its sh blocks")
    print(block(parser.parse_args().print, "sh"), end="")


if __name__ == "__main__":
    isolate()
    main()
