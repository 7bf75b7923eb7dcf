"""Ansible module that reports which release the node runs, and whether it needs a restart or a reload.

`home` in the result is the virtual environment of the running release, or "" if the node is stopped. The
module changes nothing.
"""

from pathlib import Path

from ansible.module_utils import neumann_host as host
from ansible.module_utils.basic import AnsibleModule


def main() -> None:
    module = AnsibleModule({}, supports_check_mode=True)
    if not (pid := host.main_pid()):
        module.exit_json(home="", needs_restart=False, needs_reload=False)

    config = host.installed_config()
    # The link /opt/neumann may already lead to the next release, but the interpreter's path does not use it.
    interpreter = Path(Path(f"/proc/{pid}/cmdline").read_text().partition("\0")[0])

    module.exit_json(
        home=str(interpreter.parent.parent),
        admin_listen=host.admin_address(),
        has_archive=bool(config["backup"].get("protect") or config["wal"].get("archive_command")),
        has_new_environment=host.changed_since_start(host.ENVIRONMENT),
        needs_restart=host.needs_restart(),
        needs_reload=host.needs_reload(),
    )


if __name__ == "__main__":
    main()
