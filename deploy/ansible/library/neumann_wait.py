"""Waits until this node reports that the cluster is SAFE."""

import json
import time

from ansible.module_utils import neumann_host as host
from ansible.module_utils.basic import AnsibleModule

_REPOSITORY_STEPS = {
    *("lag", "upload", "archive", "probe", "timelines", "restore", "repository", "starting"),
    *("backup", "backup-age", "verify", "expire", "cleanup", "repair", "copy"),
}
"""The problems that rejected credentials can cause. None of them makes a restart cost the quorum."""


def only_repository_fails(status: dict) -> bool:
    steps = {problem["step"] for problem in status["problems"]}
    # A limit on the archive's backlog or lag refuses writes.
    return status["verdict"] == "DEGRADED" and steps <= {*_REPOSITORY_STEPS, "writes"} and steps != {"writes"}


def main() -> None:
    module = AnsibleModule(
        {
            "seconds": {"type": "int", "required": True},
            "ignore_repository": {"type": "bool", "default": False},
        }
    )
    seconds, ignore_repository = module.params["seconds"], module.params["ignore_repository"]
    deadline = time.monotonic() + seconds
    poll_s = 3 if ignore_repository else seconds
    command = "cluster-status", "--format", "json", "--for", "healthy", "--wait", str(poll_s)
    while True:
        result = host.admin(*command, NEUMANN_NODE__ADMIN_LISTEN=host.admin_address())
        status = json.loads(result.stdout) if result.stdout else None
        if result.returncode == 0 or (ignore_repository and status and only_repository_fails(status)):
            module.exit_json(safe=result.returncode == 0)
        if result.returncode != 8 or time.monotonic() > deadline:  # Only "unavailable" can pass with time.
            problems = status["problems"] if status else [result.stderr.strip()]
            module.fail_json("this node does not report SAFE", problems=problems, safe=False)


if __name__ == "__main__":
    main()
