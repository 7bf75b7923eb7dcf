"""Ansible module that installs a node's secrets, such as its certificate, keys and tokens.

The new files are validated together first, because a certificate must fit its key.
"""

import os
import shutil
import tempfile
from pathlib import Path

from ansible.module_utils import neumann_host as host
from ansible.module_utils.basic import AnsibleModule


def install(module: AnsibleModule, secrets: dict[Path, bytes], staging: Path) -> None:
    """Write the secrets to `staging`, and move them into place only if `config-check` accepts them."""
    # Stage the files, and a configuration that names them instead of the installed ones.
    config = module.params["config"]
    for path, content in secrets.items():
        staged = staging / path.name
        with staged.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        shutil.chown(staged, "root", "neumann")
        staged.chmod(0o440)
        config = config.replace(f'"{path}"', f'"{staged}"')
    (staging / "config.toml").write_text(config, encoding="utf-8")

    result = host.admin("config-check", str(staging / "config.toml"))
    if result.returncode != 0:
        error = result.stderr.replace(f"{staging}/", "").strip()
        module.fail_json(f"the node would refuse the new files, so they were not installed: {error}")

    for path in secrets:
        (staging / path.name).replace(path)


def main() -> None:
    module = AnsibleModule(host.NEW_FILES, supports_check_mode=True)
    secrets = host.decode_secrets(module.params["secrets"])
    changed_secrets = {path: content for path, content in secrets.items() if host.read(path) != content}

    if changed_secrets and not module.check_mode:
        with tempfile.TemporaryDirectory(dir=host.ETC) as staging:
            install(module, changed_secrets, Path(staging))

    # A file whose content is current may still have the wrong owner or mode.
    changed = bool(changed_secrets)
    for path in map(str, secrets.keys() - changed_secrets.keys()):
        changed = module.set_owner_if_different(path, "root", changed)
        changed = module.set_group_if_different(path, "neumann", changed)
        changed = module.set_mode_if_different(path, 0o440, changed)
    module.exit_json(changed=changed, replaced=[path.name for path in changed_secrets])


if __name__ == "__main__":
    main()
