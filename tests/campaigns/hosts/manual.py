"""Extracts commands from the manual's pages (docs/), and runs them on the hosts.

The scenes use this instead of copies of the commands, so a mistake in the manual fails a scene.
"""

import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from tests.campaigns.hosts.network import NODES
from tests.campaigns.hosts.site import Site
from tests.support.pages import DOCS, blocks
from tests.support.polling import wait_until
from tests.support.site import PageCommand, dialogue

RUNBOOK = DOCS / "runbook.md"
SECOND_SITE = DOCS / "guides/second-site.md"
DEPLOY = DOCS / "guides/deploy.md"
MONITORING = DOCS / "guides/monitoring.md"
TOOLS = DOCS / "guides/standard-tools.md"

# The pages use these values in their commands, and the scenes replace them.
EXAMPLE_TIME = "2024-01-15T10:30:00Z"
EXAMPLE_DATE = "20240115"

_CRONTAB = """\
PATH=/usr/local/bin:/usr/bin:/bin
@reboot ./job >job.out 2>&1; echo $? >job.code
"""


def block(page: Path, section: str, language: str) -> str:
    """Return the text of the section's only code block in this language."""
    (text,) = (code.text for code in blocks(page) if (code.section, code.language) == (section, language))
    return text


def inline(page: Path, start: str) -> str:
    """Return the first code span in a page's prose that starts with this text."""
    match = re.search(f"`({re.escape(start)}[^`]*)`", page.read_text())
    assert match, f"{page.name} has no `{start}...`"
    return " ".join(match[1].split())


def commands(page: Path, section: str) -> list[PageCommand]:
    """Return the section's console commands, each with the machines of its prompt and the output shown."""
    consoles = [code for code in blocks(page) if (code.section, code.language) == (section, "console")]
    assert consoles, f"{page.name} has no commands in {section!r}"
    return [typed for code in consoles for typed in dialogue(code)]


def follow(site: Site, page: Path, section: str, examples: Mapping[str, str] | None = None) -> str:
    """Run a section's commands on the machines of their prompts, and return their output.

    `examples` maps the page's example values to their replacements. A command must fail if the page shows the
    status DOWN as its output, and must succeed otherwise.
    """
    outputs = []
    for typed in commands(page, section):
        command = typed.command
        for example, value in (examples or {}).items():
            command = command.replace(example, value)

        for machine in typed.machines:
            if re.match(r"(cluster: +)?DOWN", typed.printed):
                assert not site.succeeds(machine, command), f"{machine}$ {command} succeeds"
            else:
                outputs.append(site.run(machine, command))
    return "\n".join(outputs)


def run_by_cron(site: Site, host: str, script: str) -> None:
    """Run a script from root's crontab. It must succeed.

    cron runs an @reboot job when it starts without its marker file, which saves waiting for the next minute.
    """
    site.file(host, "/root/job").write_text(script)
    site.file(host, "/root/crontab").write_text(_CRONTAB)
    exit_code = site.file(host, "/root/job.code")
    exit_code.write_text("")

    site.run(host, "chmod +x job; crontab crontab; rm /run/crond.reboot")
    site.run(host, "systemctl reset-failed cron; systemctl restart cron")  # systemd limits quick restarts.
    wait_until(exit_code.read_text, "the cron job ends", 300, every_s=0.2)

    site.run(host, "crontab -r; cat job job.out; exit $(cat job.code)")


def recovery_target() -> str:
    """Return a time in the manual's format that is after all earlier writes and before all later ones."""
    # The format has no fractions, so wait until the next second has begun.
    time.sleep(1.05 - time.time() % 1)
    return f"{datetime.now(UTC):%FT%TZ}"


def install_ssh_keys(site: Site) -> None:
    """Let the service log in on the backup host, with a key where the deployment guide puts it."""
    match, identity = inline(DEPLOY, "Match "), inline(DEPLOY, "IdentityFile ")
    key = identity.split()[1]
    script = f"""
        ssh-keygen -q -t ed25519 -N '' -f {key}
        chown neumann {key}
        printf '%s\\n' '{match}' '{identity}' >{inline(DEPLOY, "/etc/ssh/ssh_config.d/")}
        cp .ssh/known_hosts {inline(DEPLOY, "/etc/ssh/ssh_known_hosts")}
        cat {key}.pub
    """
    public_keys = site.each(NODES, script)

    site.run("backup", "chsh --shell /bin/sh neumann; install -d -o neumann ~neumann ~neumann/.ssh")
    site.file("backup", "/var/lib/neumann/.ssh/authorized_keys").write_text("\n".join(public_keys) + "\n")
