"""Finds the options with which the steps after a restore reach the restored store.

They are not always those of the restore's own command line. That may name only files, or name the original
of a clone. If nothing tells where the store will listen, the steps keep a placeholder, because the node at
the default port may be another one.
"""

import contextlib
import os
import socket

from neumann.cli import settings
from neumann.cli.call import Call
from neumann.config import Config
from neumann.env.local import was_shared
from neumann.format.names import EMBEDDED_NODE_ID
from neumann.remedy import UNKNOWN_ADMIN, NodeFlags, current_flags, shell_word


def own_config(call: Call, root: str) -> Config | None:
    """Return the configuration if `root` is its data directory."""
    config = call.config
    return config if config is not None and config.node.data_dir == root else None


def store_flags(call: Call, node_id: str, root: str) -> NodeFlags:
    """Return the flags of the node in `root`, which continues its cluster.

    They lack the command's --repo, which is the source of the restore, and may not be the node's repository.
    """
    config = own_config(call, root)
    is_embedded = _is_embedded(node_id, root)
    if config is None and is_embedded:
        return NodeFlags(data_dir=root, socket_dir=root)

    given = current_flags()
    given_admin = "" if given.admin == UNKNOWN_ADMIN else given.admin
    if config is None:
        flags = NodeFlags(data_dir=root, admin=UNKNOWN_ADMIN, config=given.config)
    else:
        flags = _configured_flags(call, config, is_embedded=is_embedded)
    return flags._replace(
        admin=given_admin or flags.admin,
        token_file=given.token_file or flags.token_file,
        ca_file=given.ca_file or flags.ca_file,
    )


def clone_flags(call: Call, node_id: str, data_dir: str, to: str) -> NodeFlags:
    """Return the flags of a clone. They lack every option of the command that may name the original."""
    root = to or data_dir
    config = None if to else own_config(call, root)
    is_embedded = _is_embedded(node_id, data_dir)
    if config is None and is_embedded:
        return NodeFlags(data_dir=root, socket_dir=root)
    if config is None:
        return NodeFlags(data_dir=root, admin=UNKNOWN_ADMIN)

    # The clone is about to get another repository.
    flags = _configured_flags(call, config, is_embedded=is_embedded)._replace(repo="", key_file="")
    other_node = call.admin or os.environ.get("NEUMANN_ADMIN")
    if other_node and other_node != _url_of(config) and not is_embedded:
        # NEUMANN_ADMIN may name the original, and would apply to a step that has no --config.
        flags = flags._replace(admin=_url_of(config), token_file=config.security.token_file)
    return flags


def free_local_addresses(count: int) -> list[str]:
    """Return addresses on loopback whose ports are free now, and so are not the original's."""
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


def explain_placeholders(call: Call, flags: NodeFlags) -> list[str]:
    """Return the line that says what to put for the placeholders in these flags, if they have any."""
    if flags.admin != UNKNOWN_ADMIN:
        return []

    meaning = f"URL is the node's admin address, by default {_url_of(call.config or Config())}"
    return [
        f"{meaning}. For an embedded store, replace --admin URL with --data-dir {shell_word(flags.data_dir)}"
    ]


def _is_embedded(node_id: str, data_dir: str) -> bool:
    return node_id == EMBEDDED_NODE_ID or was_shared(data_dir)


def _configured_flags(call: Call, config: Config, *, is_embedded: bool) -> NodeFlags:
    """Return the flags that the configured node prints itself. They work without this command's variables."""
    flags = settings.with_node_flags(config, settings.config_path(call.config_path), {}).node_flags
    # If a server has taken over an application's directory, --data-dir stands for its HTTP port.
    return flags._replace(admin="", socket_dir=config.node.data_dir) if is_embedded else flags


def _url_of(config: Config) -> str:
    return settings.admin_url(config.node.admin_listen, config.security.tls)
