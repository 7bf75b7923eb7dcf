"""Ansible module that creates an empty cluster and its repository, with this node as the only member.

It leaves a node alone that is already a member. `init-cluster` refuses if a peer or the repository has data.
"""

import shutil
import subprocess
from pathlib import Path

from ansible.module_utils import neumann_host as host
from ansible.module_utils.basic import AnsibleModule


def main() -> None:
    module = AnsibleModule({})
    data_dir = Path(host.installed_config()["node"].get("data_dir", "/var/lib/neumann"))
    if (data_dir / "raft/vote").exists():
        module.exit_json(changed=False)

    # An earlier run without neumann_new_cluster has left the node waiting, with the directory's lock.
    if host.main_pid():
        subprocess.run(["systemctl", "stop", "neumann"], check=True)

    # The unit creates the directory only at its first start, and the service's user may not.
    if not data_dir.exists():
        data_dir.mkdir(mode=0o750)
        shutil.chown(data_dir, "neumann", "neumann")

    result = host.admin("init-cluster", "--bootstrap", "--allow-empty", as_service=True)
    if result.returncode:
        module.fail_json(f"no cluster was created: {result.stderr.strip()}")
    module.exit_json(changed=True)


if __name__ == "__main__":
    main()
