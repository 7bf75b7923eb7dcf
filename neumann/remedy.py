"""Builds the shell commands in remedies. A remedy is the advice in an error or in the status.

An operator should be able to paste each command as it is. So arguments are quoted, and `NodeFlags` adds the
options that a particular node needs.
"""

import re
import shlex
from typing import NamedTuple

# One command in a remedy. It extends to the next "; ", the next command, or the end of the text.
_COMMAND = re.compile(r"neumann-admin (?P<name>[a-z][a-z-]*)(?P<rest>.*?)(?=; |neumann-admin |$)")
_MEMBER_CREATING_COMMANDS = "init-cluster", "restore"
_DATA_DIR_COMMANDS = *_MEMBER_CREATING_COMMANDS, "rejoin", "aside-list", "aside-return"


class NodeFlags(NamedTuple):
    """The options that neumann-admin needs for a node without a configuration file.

    That is a server that was started with flags alone, or an embedded member of a cluster. All are empty for
    any other node. `admin` is set only for a server whose HTTP address is not the default."""

    data_dir: str = ""
    node_id: str = ""
    advertise: str = ""
    admin: str = ""

    def add_to(self, remedy: str) -> str:
        """Add the options that the commands in `remedy` lack. All of them must be meant for this node."""
        return _COMMAND.sub(self._complete, remedy)

    def add_address_to(self, remedy: str) -> str:
        """Add only `--admin`, for commands that concern the whole cluster."""
        return NodeFlags(admin=self.admin).add_to(remedy)

    def _complete(self, command: re.Match[str]) -> str:
        """Return one matched command, with the missing options inserted after its name."""
        name, rest = command["name"], command["rest"]
        options = {"--admin": self.admin}
        if name in _DATA_DIR_COMMANDS:
            options["--data-dir"] = self.data_dir
        if name in _MEMBER_CREATING_COMMANDS:
            options |= {"--node-id": self.node_id, "--advertise": self.advertise}

        words = [name]
        for option, value in options.items():
            if value and option not in rest.split():
                words += [option, value]
        return admin_command(*words) + rest


NO_FLAGS = NodeFlags()


def admin_command(*words: object) -> str:
    """Build a call of neumann-admin that can be pasted into a shell, whatever its paths and names contain."""
    return shlex.join(["neumann-admin", *map(str, words)])


def restart_safely(node: str) -> str:
    """Return the advice to restart a node that still counts toward the quorum."""
    return f"restart {node} (in a cluster, only if all other voters are up)"


def shell_word(word: str) -> str:
    """Quote stored text for bash or zsh. Control characters become escapes, which no terminal acts on."""
    if word.isprintable():
        quoted = shlex.quote(word)
        return f"'{word}'" if quoted.startswith("=") else quoted  # zsh expands a leading =
    return "$'" + "".join(map(_escaped, word)) + "'"


def _escaped(character: str) -> str:
    """Return a character for the shell's ANSI-C quoting: unchanged, or as octal escapes of its bytes."""
    if character.isprintable() and character not in "'\\!":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def repository_options(location: str, key_file: str = "") -> list[str]:
    """Return the options with which a command opens this repository."""
    return ["--repo", location, *(["--encryption-key-file", key_file] if key_file else [])]


def install_extra(extra: str) -> str:
    """Return the advice to install an extra. It avoids PyPI, where `neumann` is an unrelated package."""
    return f"in the clone of neumann, run: pip install '.[{extra}]'"


def free_repository(location: str, key_file: str) -> str:
    """Return the remedy for a full repository."""
    options = repository_options(location, key_file)
    return (
        "enlarge the repository, or delete what retention does not keep: "
        f"{admin_command('expire', *options, '--confirm')}; --keep-days N and --keep-weekly-days N keep "
        "less; or delete a backup, and lose the states that only it restores: "
        + admin_command("backup-delete", "ID", *options)
    )
