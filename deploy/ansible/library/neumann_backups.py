"""Fails if this node cannot read the repository, or if the leader's archive_command makes no progress.

The first node of the run requests the flush, and prints the notes of the status as warnings.
"""

import time
from functools import partial

from ansible.module_utils import neumann_archive as archive
from ansible.module_utils import neumann_host as host
from ansible.module_utils.basic import AnsibleModule

_NOT_FOUND = 10
_SETTINGS_REPORTED_S, _SEGMENT_REPORTED_S = 4, 15
"""How long the leader takes to learn the voters' new settings, and whether they see a new segment."""


def check_repository(module: AnsibleModule, status: dict, seconds: int) -> None:
    if not (repository := host.installed_config()["backup"].get("protect")):
        return
    try:
        archive.read_repository(partial(host.admin_in_service, seconds), repository, status["cluster_id"])
    except archive.CheckFailed as error:
        # A run with --limit can name a new repository, which stays empty until the leader has it too.
        in_use = status["protection"]["repository"] if status["protection"] else ""
        is_new = (
            in_use.rstrip("/") != repository.rstrip("/") and status["leader"] not in module.params["nodes"]
        )
        if not (is_new and error.code == _NOT_FOUND):
            raise
        module.warn(
            f"{status['served_by']} finds nothing in {repository}, which the leader does not use; "
            "run the playbook on all nodes to check it"
        )


def check_cluster(module: AnsibleModule, admin: archive.Admin, status: dict, seconds: int) -> None:
    has_command = bool(status["archive"]["command"])
    if has_command:
        archive.flush(admin, status, seconds)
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
