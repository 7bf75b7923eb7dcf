"""Ansible module that checks the backups after a rollout.

It fails if this node cannot read the repository, or if the leader's archive_command makes no progress. The
first node of the run (`is_first`) requests the flush of the archive, and prints the notes of the leader's
status as warnings. `nodes` names the nodes of this run, and `seconds` limits each wait.
"""

import time
from functools import partial

from ansible.module_utils import neumann_archive as archive
from ansible.module_utils import neumann_host as host
from ansible.module_utils.basic import AnsibleModule

_EXIT_NOT_FOUND = 10
_SETTINGS_REPORTED_S = 4
"""How long the leader takes to learn the voters' new settings."""
_SEGMENT_REPORTED_S = 15
"""How long the leader takes to learn whether the voters see a newly archived segment."""


def check_repository(module: AnsibleModule, status: dict, seconds: int) -> None:
    """Raise CheckFailed if this node's service cannot read the repository that `protect` names."""
    repository = host.installed_config()["backup"].get("protect")
    if not repository:
        return

    try:
        archive.read_repository(partial(host.admin_in_service, seconds), repository, status["cluster_id"])
    except archive.CheckFailed as error:
        # A run with --limit can name a new repository, which stays empty until the leader has it too.
        leader_repository = status["protection"]["repository"] if status["protection"] else ""
        is_new = leader_repository.rstrip("/") != repository.rstrip("/")
        run_has_leader = status["leader"] in module.params["nodes"]
        if not is_new or run_has_leader or error.code != _EXIT_NOT_FOUND:
            raise
        module.warn(
            f"{status['served_by']} finds nothing in {repository}, which the leader does not use; "
            "run the playbook on all nodes to check it"
        )


def check_cluster(module: AnsibleModule, admin: archive.Admin, status: dict, seconds: int) -> None:
    """Flush the archive, if there is an archive_command, and print the leader's notes as warnings."""
    has_command = bool(status["archive"]["command"])
    if has_command:
        archive.flush(admin, status, seconds)

    # The notes depend on what the other voters report, so wait for that.
    if len(status["members"]) > 1:
        time.sleep(_SEGMENT_REPORTED_S if has_command else _SETTINGS_REPORTED_S)
    for note in archive.leader_status(admin, seconds).get("notes", ()):
        module.warn(f"note {note['step']}: {note['cause']}; {note['remedy']}")


def main() -> None:
    module = AnsibleModule(
        {
            "seconds": {"type": "int", "required": True},
            "nodes": {"type": "list", "elements": "str", "required": True},
            "is_first": {"type": "bool", "required": True},
        }
    )

    seconds = max(module.params["seconds"], 1)
    admin = partial(host.admin, NEUMANN_NODE__ADMIN_LISTEN=host.admin_address())

    try:
        status = archive.leader_status(admin, seconds)
        if module.params["is_first"]:
            check_cluster(module, admin, status, seconds)
        check_repository(module, status, seconds)
    except archive.CheckFailed as error:
        module.fail_json(str(error))
    module.exit_json()


if __name__ == "__main__":
    main()
