"""Simulates the machines of a manual page, and runs the page's commands on them.

Each machine is a directory, `<root>/<machine>/`. `Site.adapted` moves every absolute path of a command into
it. `systemctl` starts and stops the machine's process. bash runs everything else unchanged.

A console block has lines such as `n1 n2$ command`, each followed by its output. `...` matches any text, and
a word with a digit matches any word. Where the output is an error message, the command must fail.

The procedure tests and the runbook campaign use this, and the hosts campaign uses `dialogue`. A failure means
that a page and the product disagree. An unexpected exit code fails immediately, and other output than the
page's is collected in `Site.problems`.
"""

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.cluster import BIN, Cluster, Member, Sections, run
from tests.support.pages import Block, blocks

NODES = ("n1", "n2", "n3")
NEW_NODES = ("m1", "m2", "m3")
BACKUP = "backup"

# A path from the root, and not the rest of one.
_ABSOLUTE_PATH = re.compile(r"(?<![\w/.%$*})-])/(?!/)[\w/.*-]*")
_PROMPT = re.compile(r"^((?:\w+ )*\w+)\$ ", re.MULTILINE)
_SYSTEMCTL = re.compile(r"systemctl (start|stop|restart) neumann")
_READER_ENDED = 141  # `tar -t ... | head`: tar gets SIGPIPE

# A line of output that means failure, such as `code: text`. The labels of a healthy status are exempt.
_FAILURE_LINE = re.compile(
    r"DOWN |PROBLEM |(?!(?:cluster|members|snapshot|protection|backups):)[\w-]+: |Unknown options"
)

# A unit varies with its number, so it matches any word too.
_UNITS = {"B", "KB", "MB", "GB", "s"}


class PageCommand(NamedTuple):
    """A command of a page, the machines that run it, and the output that the page shows for it."""

    machines: tuple[str, ...]
    command: str
    printed: str


def dialogue(block: Block) -> list[PageCommand]:
    """Return the commands of a console block, in order."""
    before, *parts = _PROMPT.split(block.text)
    assert not before, f"line {block.line}: a console block begins with a command"

    commands = []
    for machines, text in zip(parts[::2], parts[1::2], strict=True):
        # A trailing backslash continues the command. The remaining lines are its output.
        command = re.match(r"(?:.*\\\n)*.*\n", text)
        assert command is not None
        commands.append(PageCommand(tuple(machines.split()), command[0], text[command.end() :]))
    return commands


def pattern(printed: str) -> re.Pattern[str]:
    """Compile the output that a page shows into a pattern for the real output."""
    if printed.endswith(" ...\n"):  # A final ellipsis also matches all further lines.
        printed = f"{printed}...\n"
    return re.compile("".join(map(_line_pattern, printed.splitlines())))


def _line_pattern(line: str) -> str:
    """Return the regular expression for one line of a page's output, with flexible spacing."""
    if line == "...":
        return r"(?:.*\n)*"

    words = re.split(r"\s+|(?<=\.\.\.)|(?=\.\.\.)", line)  # An ellipsis is a word of its own.
    return " *" + r"\s*".join(map(_word_pattern, words)) + r" *\n"


def _word_pattern(word: str) -> str:
    if word == "...":
        return ".*"
    if word.strip("(),;") in _UNITS or re.search(r"\d", word):
        return r"\S+"
    return re.escape(word)


class Site:
    """The machines of a page. Every node is configured with `sections`.

    They are a `cluster` (n1 to n3), a `fourth` node that can join it (n4), a `new_cluster` (m1 to m3), and
    two machines without a node: admin and backup.
    """

    def __init__(self, root: Path, page: Path, sections: Sections) -> None:
        self.root = root
        self.page = page
        self.replaced: dict[str, str] = {}
        """Text of the page -> its replacement in this run, such as the time of the accident."""
        self.unit_flags: tuple[str, ...] = ()
        """The flags with which `systemctl` starts a node. The shipped unit has none."""
        self.environ: dict[str, str] = {}
        self.program_dirs = [BIN]
        self.problems: list[str] = []
        """The outputs that differed from the page. All are collected, because one run takes long."""
        self.repository = root / "backup/backups/neumann"

        shared_sections = {section: keys for section, keys in sections.items() if section != "node"}
        self.cluster = Cluster(root, NODES, shared_sections)
        self.new_cluster = Cluster(root, NEW_NODES, shared_sections)
        self.fourth = Member("n4", root)
        peers = {member.id: member.address for member in (*self.cluster.members, self.fourth)}
        self.fourth.write_config(peers, shared_sections)

        for machine in (*NODES, *NEW_NODES, "n4", "admin", BACKUP):
            (root / machine / "tmp").mkdir(parents=True, exist_ok=True)

    def close(self) -> None:
        self.cluster.stop()
        self.new_cluster.stop()
        if self.fourth.is_running():
            self.fourth.stop()

    def member(self, machine: str) -> Member | None:
        """Return the member that a machine runs, or None if the machine is not a node."""
        if machine == "n4":
            return self.fourth
        if machine in NODES:
            return self.cluster[machine]
        return self.new_cluster[machine] if machine in NEW_NODES else None

    def adapted(self, text: str, machine: str) -> str:
        """Return the text with this site's paths, addresses and file owner. No path leads out of the site."""
        machine_root = self.root / machine
        member = self.member(machine)

        # These directories are the same on every machine.
        shared = {
            "/mnt/backup": self.repository,
            "/backups/neumann": self.repository,
            "/offsite": self.root / "offsite",
        }

        def relocate(match: re.Match[str]) -> str:
            path = match[0]
            for printed, actual in shared.items():
                if path == printed or path.startswith(f"{printed}/"):
                    return f"{actual}{path.removeprefix(printed)}"
            return f"{machine_root}{path}"

        text = _ABSOLUTE_PATH.sub(relocate, text)

        replaced = {
            "http://127.0.0.1:9090": member.admin_url if member else "nowhere",
            "http://leader:9090": member.admin_url if member else "nowhere",
            "10.0.0.4:7878": self.fourth.address,
            "neumann:neumann": f"{os.getuid()}:{os.getgid()}",
            "-o neumann -g neumann": f"-o {os.getuid()} -g {os.getgid()}",
            **self.replaced,
        }
        for printed, actual in replaced.items():
            text = text.replace(printed, actual)
        return text

    def section(self, name: str, page: Path | None = None) -> str:
        """Run the console blocks of a section of the site's page, or of another. Returns their output."""
        page = page or self.page
        consoles = [block for block in blocks(page) if block.section == name and block.language == "console"]
        assert consoles, f"{page.name} has no commands in {name!r}"
        return "".join(self.type(typed, block.line) for block in consoles for typed in dialogue(block))

    def type(self, typed: PageCommand, line: int) -> str:
        """Run a command on each of its machines, compare the result with the page, and return the output.

        `line` is the position of the command's block in the page, for messages.
        """
        outputs = []
        for machine in typed.machines:
            if match := _SYSTEMCTL.fullmatch(typed.command.strip()):
                self.systemctl(machine, match[1])
            else:
                outputs.append(self._run_and_compare(typed, machine, line))
        return "".join(outputs)

    def _run_and_compare(self, typed: PageCommand, machine: str, line: int) -> str:
        """Run a command in bash on one machine, check its exit code and output, and return the output."""
        must_fail = any(_FAILURE_LINE.match(printed) for printed in typed.printed.splitlines())
        command = f"cd {self.root / machine / 'tmp'}\n{self.adapted(typed.command, machine)}"
        if must_fail or "neumann-admin" in command:  # Other programs print their progress to stderr.
            command = f"exec 2>&1\n{command}"
        ended = run(["bash", "-o", "pipefail", "-c", command], self._environ_of(machine))

        where = f"block at line {line}, {machine}$ {typed.command}"
        has_failed = ended.code not in (0, _READER_ENDED)
        assert has_failed == must_fail, f"{where}exited with {ended.code}\n{ended.out}{ended.err}"

        # Compare the outputs without their empty lines.
        output = "".join(f"{printed}\n" for printed in ended.out.splitlines() if printed)
        if member := self.member(machine):  # Its file stands for the default one, which no command names.
            output = output.replace(f" --config {member.config}", "")
        expected = re.sub(r"(?m)^\n", "", self.adapted(typed.printed, machine))
        if not pattern(expected).fullmatch(output):
            self.problems.append(f"{where}printed\n{output}\nand not\n{expected}")
        return output

    def _environ_of(self, machine: str) -> dict[str, str]:
        """Return the variables with which a command runs on this machine."""
        member = self.member(machine)
        environ = {**(member.environ if member else {}), **self.environ}
        environ["PATH"] = ":".join([*map(str, self.program_dirs), os.environ["PATH"]])
        return environ

    def systemctl(self, machine: str, action: str) -> None:
        """Start, stop or restart a machine's node as systemd would."""
        member = self.member(machine)
        assert member is not None
        if action != "start" and member.is_running():
            member.stop()
        if action != "stop":
            member.start(*self.unit_flags)

    def put(self, key: str, value: object) -> None:
        self.cluster["n1"].must_request("PUT", f"/kv/cities/{key}", value)

    def lose_disks(self, *machines: str) -> None:
        """Kill the nodes of these machines, and empty their data directories, as if the disks were new."""
        for machine in machines:
            member = self.member(machine)
            assert member is not None
            if member.is_running():
                member.kill()
            shutil.rmtree(member.data)
            member.data.mkdir()

    def rows(self, cluster: Cluster) -> dict[str, Any]:
        """Return the rows of the table `cities`, on which all three members must agree."""
        tables: Sequence[Mapping[str, Any]] = [
            {row["key"]: row["value"] for row in member.must_request("GET", "/kv/cities")["rows"]}
            for member in cluster.members
        ]
        assert tables[0] == tables[1] == tables[2]
        return dict(tables[0])
