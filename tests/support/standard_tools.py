"""Runs the commands of the original runbook (`PAGE`) on the simulated machines of a `Site`.

The procedure tests and the runbook campaign use this. ssh, scp and aws are the real programs.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

from tests.support.cluster import Ended, run
from tests.support.pages import DOCS, Block, blocks
from tests.support.remotes import SshHost
from tests.support.site import NODES, Site, Typed, dialogue

PAGE = DOCS / "guides/standard-tools.md"
_ANSIBLE = re.compile(r'ansible "?([\w,]+)"? -m (systemd|shell) -a "(.*)"')


class ByHand(Site):
    """A site that also emulates ansible and `ssh node1 systemctl`, which a test cannot run as they are."""

    def type(self, typed: Typed, line: int) -> str:
        """Run a command like `Site.type`, but run an emulated remote command directly on its targets."""
        if match := _ANSIBLE.fullmatch(typed.command.strip()):
            # The groups are ansible's hosts, its module, and the module's arguments.
            names = NODES if match[1] == "all" else match[1].replace("node", "n").split(",")
            action = {"name=neumann state=stopped": "stop", "name=neumann state=started": "start"}.get(
                match[3]
            )
            command = f"systemctl {action} neumann" if match[2] == "systemd" else match[3]
            return super().type(Typed(tuple(names), f"{command}\n", typed.printed), line)

        if match := re.fullmatch(r"ssh n(?:ode)?(\d) (systemctl .*)\n", typed.command):
            return super().type(Typed((f"n{match[1]}",), match[2], ""), line)
        return super().type(typed, line)

    def run(self, text: str) -> None:
        """Run the text of a console block that the caller supplies."""
        for typed in dialogue(Block("", "console", text, 0)):
            self.type(typed, 0)

    def run_script(self, text: str, machine: str) -> Ended:
        """Run a script as cron does: in one shell, with only the options that it sets itself."""
        member = self.member(machine)
        environ = {**(member.environ if member else {}), **self.environ}
        environ["PATH"] = ":".join([*map(str, self.program_dirs), os.environ["PATH"]])
        directory = self.root / machine / "tmp"
        return run(["env", "-C", directory, "bash", "-c", self.adapted(text, machine)], environ)

    def run_recipe(self, section: str, machine: str) -> Ended:
        """Run the script in a section of the page."""
        [script] = [one for one in blocks(self.page) if (one.section, one.language) == (section, "bash")]
        return self.run_script(script.text, machine)

    def must_run_recipe(self, section: str, machine: str) -> None:
        ended = self.run_recipe(section, machine)
        assert ended.code == 0, f"{section}\n{ended.out}{ended.err}"

    def install_tools(self, host: SshHost, program_dir: Path) -> None:
        """Put wrappers for the runbook's tools on the machines' PATH.

        The hosts `backup` and `node1` then lead to this sshd, and aws to the server in AWS_ENDPOINT_URL.
        """

        def program(name: str, script: str) -> None:
            (program_dir / name).write_text(f"#!/bin/bash\n{script}\n")
            (program_dir / name).chmod(0o755)

        self.program_dirs.insert(0, program_dir)
        host.config.write_text(host.config.read_text().replace("Host backup", "Host backup node1"))
        program("ssh", f'exec /usr/bin/ssh -F {host.config} "$@"')
        program("scp", f'exec -a scp /usr/bin/scp -F {host.config} "$@"')
        aws = f"env -u PYTHONPATH {shutil.which('aws')}"
        program("aws", f'exec {aws} --endpoint-url "${{AWS_ENDPOINT_URL:?}}" "$@"')

        # These would block the test.
        program("watch", 'exec sh -c "$1"')  # Runs its command once.
        program("vim", "true")  # every machine is configured already
        program("sleep", "true")
        self.pack_paths_of_n1()

    def pack_paths_of_n1(self) -> None:
        """Make tar store the paths of n1 as they would be on that machine."""
        self.environ = {"TAR_OPTIONS": f"--transform=s,^{str(self.root)[1:]}/n1/,,"}
