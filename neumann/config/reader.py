"""Builds one `Config` from TOML text, the environment and the command line. A later source wins.

Each source is first read into a map from (section, key) to the raw value and its *origin*, such as a file and
line. `_build` then converts the merged values, and checks them against each other.

Nothing is guessed or ignored. An unknown or repeated key, a wrong type, contradictory values, or a key whose
feature is not in this release raises a ConfigError with the origin and a remedy (R13 in
docs/internals/architecture.md). This module reads no file: the caller passes the text.
"""

from __future__ import annotations

import json
import math
import re
import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import MISSING, Field, fields
from typing import Any, NamedTuple

from neumann.config.keys import NODE_ID, SECTIONS, Config, check, hide, refusal, split_address
from neumann.errors import BadInput, ConfigError
from neumann.hints import hint
from neumann.remedy import admin_command

_UNITS = {"": 1, "b": 1, "kib": 1024, "mib": 1024**2, "gib": 1024**3}
_SIZE = re.compile(r"([0-9]+)\s*([A-Za-z]*)")
_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)")
_UNIT_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}

_KEYS: dict[str, dict[str, Field[Any]]] = {
    name: {f.name: f for f in fields(section)} for name, section in SECTIONS.items()
}

_OTHER_NAMES = frozenset({"NEUMANN_CONFIG", "NEUMANN_ADMIN", "NEUMANN_SSH"})
_MEANT = {
    words.replace("_", ""): f"NEUMANN_{section}__{key}".upper()
    for section, keys in _KEYS.items()
    for key in keys
    for words in (f"{section}{key}", key if section == "node" else f"{section}{key}")
}
"""The correct variable for a name without prefix and underscores: "datadir" gives NEUMANN_NODE__DATA_DIR."""
_POSITION = re.compile(r"\(at line (\d+), column (\d+)\)")
"""Where tomllib found an error."""
_KUBERNETES = re.compile(
    r"NEUMANN(_.+)?_(SERVICE_(HOST|PORT(_.+)?)=.*|PORT(_\d+_[A-Z]+)?=[a-z]+://.*|PORT_\d+_[A-Z]+_[A-Z]+=.*)",
    re.DOTALL,
)
"""What Kubernetes tells each container about a service named `neumann` or `neumann-...`."""

_OF_A_STORE = tuple(name for name in SECTIONS if name != "log")
"""The sections whose keys `neumann.open` takes. No key is in two of them."""
# These keys are not among the settings that `from_names` accepts.
_ARGUMENTS = ("id", "data_dir")

_Key = tuple[str, str]
"""(section, key)."""


class _Given(NamedTuple):
    """A value, and where it was given. `is_text`: it comes from the environment and must be converted."""

    value: object
    origin: str
    is_text: bool = False


def load(
    text: str = "",
    where: str = "configuration",
    environ: Mapping[str, str] | None = None,
    overrides: Mapping[str, object] | None = None,
) -> Config:
    """Build the configuration from TOML `text`, whose source `where` names. Raises ConfigError.

    `environ` may hold anything; only NEUMANN_X__Y is read. `overrides` come from the command line, such as
    {"node.id": "n1"}; None among them means not given.
    """
    given = _from_text(text, where) | _from_environ(environ or {})
    for name, value in (overrides or {}).items():
        section, _, key = name.partition(".")
        assert key in _KEYS[section], name
        if value is not None:
            given[section, key] = _Given(value, "command line")
    return _build(given)


def _from_text(text: str, where: str) -> dict[_Key, _Given]:
    import tomllib  # only where there is a file

    lines = dict(_key_lines(text))
    try:
        tree = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _not_toml(error, text, where, lines) from error
    return _from_tree(tree, where, lines)


def decode(data: bytes) -> str:
    """Decode a file in UTF-8 or UTF-16, with or without a byte-order mark.

    Raises ValueError with the number of the line that can't be decoded.
    """
    encoding = json.detect_encoding(data)
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        number = data.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {number} is not {encoding.upper().removesuffix('-SIG')}: save it as UTF-8"
        ) from error


def from_dict(tree: Mapping[str, Mapping[str, object]], where: str = "configuration") -> Config:
    """Build the configuration from a mapping of sections. As in TOML, sizes may be text."""
    return _build(_from_tree(tree, where, {}))


def from_names(
    node_id: str, settings: Mapping[str, object], where: str, arguments: Collection[str] = ()
) -> Config:
    """Build the configuration of an embedded store from keys without sections: `value_bytes_max="4 MiB"`.

    It has no default ports: an address that is not given stays empty. `arguments` are the caller's other
    parameters, of which an unknown name may be a typo.
    """
    sections = {key: section for section in _OF_A_STORE for key in _KEYS[section] if key not in _ARGUMENTS}
    tree: dict[str, dict[str, object]] = {"node": {"id": node_id, "listen": "", "admin_listen": ""}}
    for name, value in settings.items():
        if name not in sections:
            qualified = {f"{section}_{key}": key for key, section in sections.items()}
            remedy = hint(name, [*sections, *arguments], see="docs/reference/config.md", synonyms=qualified)
            raise ConfigError(f"{where} has no setting {name}", remedy=remedy)
        tree.setdefault(sections[name], {})[name] = value
    return _build(_from_tree(tree, where, {}), needs_ports=False)


def parse_size(value: object) -> int:
    """Parse 1048576, "1048576" or "1 MiB" into bytes. Raises ValueError for anything else."""
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    match = _SIZE.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None or match[2].lower() not in _UNITS:
        raise ValueError('a size in bytes such as 65536 or "64 KiB" (B, KiB, MiB, GiB)')
    return int(match[1]) * _UNITS[match[2].lower()]


def parse_duration(text: str) -> float:
    """Parse `90`, `90s`, `10m`, `1.5h` or `7d` into seconds. Raises BadInput for anything else."""
    match = _DURATION.fullmatch(text.strip())
    if match is not None:
        return float(match[1]) * _UNIT_S[match[2]]
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds < 1e12:
        raise BadInput(f"invalid duration {text!r}", remedy="write it like 30s, 10m or 2h")
    return seconds


def parse_peers(entries: list[str]) -> dict[str, str]:
    """Parse ["n1=host:7878", ...] into addresses by node id. Raises ValueError for an invalid entry.

    An entry may hold several nodes, with commas or spaces between them.
    """
    peers: dict[str, str] = {}
    for entry in " ".join(entries).replace(",", " ").split():
        node_id, equals, address = entry.partition("=")
        if not equals or not NODE_ID.fullmatch(node_id):
            raise ValueError(f'entries like "n1=host:7878"; {entry!r} is invalid')
        try:
            split_address(address)
        except BadInput as error:
            raise ValueError(f'entries like "n1=host:7878"; {error.message}') from error

        if node_id in peers:
            raise ValueError(f"each node once; {node_id} is there twice")
        if address in peers.values():
            raise ValueError(f"each address once; {address} is there twice")
        peers[node_id] = address
    return peers


# --- where values come from -------------------------------------------------------------------------


def _from_tree(tree: Mapping[str, Any], where: str, lines: Mapping[_Key, list[int]]) -> dict[_Key, _Given]:
    given: dict[_Key, _Given] = {}
    for section, body in tree.items():
        if section not in _KEYS or not isinstance(body, Mapping):
            origin = _origin(where, lines.get((section, ""), lines.get(("", section), [])))
            raise _unknown_section(origin, section, isinstance(body, Mapping))
        for key, value in body.items():
            origin = _origin(where, lines.get((section, key), []))
            if key not in _KEYS[section]:
                raise _unknown_key(origin, section, key)
            given[section, key] = _Given(value, origin)
    return given


def unknown_names(environ: Mapping[str, str]) -> list[str]:
    """Return the NEUMANN_... variables that have no meaning here. They may belong to a user's script."""
    return [name for name in _our_names(environ) if "__" not in name and name not in _OTHER_NAMES]


def empty_variable_warnings(
    text: str, where: str, environ: Mapping[str, str], overrides: Mapping[str, object]
) -> list[str]:
    """Return a warning for each empty variable that clears a value of the file. The arguments are `load`'s.

    Docker Compose passes an unset `${X}` as an empty variable, which can turn off encryption, tokens or
    backups. That is not refused, because a deployment may intend it.
    """
    in_file = _from_text(text, where)
    warnings = []
    for (section, key), variable in _from_environ(environ).items():
        has_flag = overrides.get(f"{section}.{key}") is not None
        cleared = in_file.get((section, key))
        if variable.value == "" and not has_flag and cleared is not None and cleared.value:
            warnings.append(
                f"{variable.origin}: the variable is empty, which turns off [{section}] {key} of "
                f"{cleared.origin}; unset the variable, or remove that key if this is intended"
            )
    return warnings


def _our_names(environ: Mapping[str, str]) -> list[str]:
    """Return the variables named NEUMANN_..., in any case, except those that Kubernetes sets."""
    ours = [name for name in environ if name.upper().startswith("NEUMANN_")]
    return [name for name in ours if not _KUBERNETES.fullmatch(f"{name}={environ[name]}")]


def _from_environ(environ: Mapping[str, str]) -> dict[_Key, _Given]:
    """Read the variables NEUMANN_SECTION__KEY, and refuse near misses such as NEUMANN_DATA_DIR."""
    given: dict[_Key, _Given] = {}
    for name in _our_names(environ):
        meant = _MEANT.get(name[len("NEUMANN") :].replace("_", "").lower(), name)
        if name != meant:
            raise ConfigError(f"environment: {name} has no effect", remedy=f"did you mean {meant}?")
        if "__" not in name:
            continue

        section, _, key = name.removeprefix("NEUMANN_").lower().partition("__")
        origin = f"environment, {name}"
        if section not in _KEYS:
            raise _unknown_section(origin, section, True)
        if key not in _KEYS[section]:
            raise _unknown_key(origin, section, key)
        given[section, key] = _Given(environ[name], origin, is_text=True)
    return given


def _key_lines(text: str) -> Iterator[tuple[_Key, list[int]]]:
    """Yield each (section, key) of TOML text with its line numbers. The key "" is the section's header.

    tomllib does not report positions. This reads lines and skips multi-line strings. Error messages use it to
    name the line.
    """
    numbers: dict[_Key, list[int]] = {}
    section, inside = "", ""
    for number, line in enumerate(text.splitlines(), 1):
        if not inside:
            header = re.match(r"\s*\[\s*([\w.-]+)\s*\]", line)
            key = re.match(r"\s*([\w.-]+)\s*=", line)
            if header:
                section = header[1]
                numbers.setdefault((section, ""), []).append(number)
            elif key:
                path = f"{section}.{key[1]}".strip(".")
                outer, _, inner = path.rpartition(".")
                numbers.setdefault((outer, inner), []).append(number)

        for quotes in re.findall(r'"""|\'\'\'', line):
            inside = "" if inside == quotes else inside or quotes
    yield from numbers.items()


# --- from values to Config --------------------------------------------------------------------------


def _build(given: Mapping[_Key, _Given], *, needs_ports: bool = True) -> Config:
    """Convert the raw values into a `Config`, and validate it."""
    sections: dict[str, Any] = {}
    for name, section in SECTIONS.items():
        values = {
            key: _convert(name, spec, given[name, key])
            for key, spec in _KEYS[name].items()
            if (name, key) in given
        }
        sections[name] = section(**values)
    config = Config(**sections, explicit_keys=frozenset(given))

    origins = {key: value.origin for key, value in given.items()}
    check(config, origins, needs_ports=needs_ports)
    if config.backup.protect and config.wal.archive_command:
        raise refusal(
            origins["backup", "protect"],
            "backup",
            "protect",
            "archives the log automatically, and [wal] archive_command is set too",
            "remove archive_command; to continue the archive X/wal that it fills, set protect to X",
        )

    command = config.wal.archive_command
    if config.backup.encryption_key_file and command and "--encryption-key-file" not in command:
        raise refusal(
            origins["backup", "encryption_key_file"],
            "backup",
            "encryption_key_file",
            "is set, but [wal] archive_command would archive the log in clear text",
            "use protect instead, or "
            + admin_command("wal-push", "--encryption-key-file", "FILE", "%p", "REPOSITORY/wal"),
        )
    return config


def _convert(section: str, spec: Field[Any], given: _Given) -> object:
    """Convert a raw value to the type of its key, and check its bounds. Raises ConfigError."""
    metadata = spec.metadata
    default = spec.default if spec.default is not MISSING else {}
    special = next((kind for kind in ("size", "duration", "ratio") if metadata[kind]), "")
    convert = _CONVERTERS[special or type(default).__name__]
    try:
        value = convert(given.value, given.is_text)
        if isinstance(value, int | float) and not isinstance(value, bool):
            if value < metadata["least"]:
                raise ValueError(f"{metadata['least']} or more")
            if metadata["most"] is not None and value > metadata["most"]:
                raise ValueError(f"{metadata['most']} or less")
        if metadata["choices"] and value not in metadata["choices"]:
            raise ValueError("one of " + ", ".join(metadata["choices"]))
    except ValueError as error:
        message = f"must be {error}, not {hide(True) if metadata['secret'] else repr(given.value)}"
        raise refusal(given.origin, section, spec.name, message, "") from error
    return value


def _to_str(value: object, is_text: bool) -> str:
    if not isinstance(value, str):
        raise ValueError("text in quotes")
    return value


def _to_bool(value: object, is_text: bool) -> bool:
    flag = {"true": True, "false": False}.get(str(value)) if is_text else value
    if not isinstance(flag, bool):
        raise ValueError("true or false")
    return flag


def _to_int(value: object, is_text: bool) -> int:
    if is_text and re.fullmatch(r"-?[0-9]+", str(value)):
        return int(str(value))
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError("a whole number")
    return value


def _to_float(value: object, is_text: bool, expected: str = "a number") -> float:
    if is_text and re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", str(value)):
        return float(str(value))
    if not isinstance(value, int | float) or isinstance(value, bool) or math.isnan(value):
        raise ValueError(expected)
    return float(value)


def _to_seconds(value: object, is_text: bool) -> float:
    if isinstance(value, str) and _DURATION.fullmatch(value.strip()):
        return parse_duration(value)
    return _to_float(value, is_text, 'a number of seconds, or a duration such as "60s" or "5m"')


def _to_size(value: object, is_text: bool) -> int:
    return parse_size(value)


def _to_duration(value: object, is_text: bool) -> float:
    try:
        return parse_duration("" if isinstance(value, bool) else str(value))
    except BadInput as error:
        raise ValueError('a time such as "12h" or "1d"') from error


def _to_peers(value: object, is_text: bool) -> dict[str, str]:
    entries = [value] if isinstance(value, str) else value
    if not isinstance(entries, list) or not all(isinstance(entry, str) for entry in entries):
        raise ValueError('a list like ["n1=host:7878"]')
    return parse_peers(entries)


_CONVERTERS: dict[str, Callable[[object, bool], Any]] = {
    "str": _to_str,
    "bool": _to_bool,
    "int": _to_int,
    "float": _to_seconds,
    "ratio": _to_float,
    "size": _to_size,
    "duration": _to_duration,
    "dict": _to_peers,
}


def _origin(where: str, numbers: list[int]) -> str:
    return f"{where}, line {numbers[0]}" if numbers else where


def _unknown_section(origin: str, section: str, is_section: bool) -> ConfigError:
    if is_section:
        return refusal(origin, section, "", "is not a section", hint(section, [f"[{one}]" for one in _KEYS]))
    home = [name for name, keys in _KEYS.items() if section in keys]
    remedy = f"it belongs into [{home[0]}]" if home else "keys stand below a [section]"
    return ConfigError(f"{origin}: {section} stands outside of a section", remedy=remedy)


def _unknown_key(origin: str, section: str, key: str) -> ConfigError:
    home = [name for name, keys in _KEYS.items() if key in keys]
    remedy = f"it belongs into [{home[0]}]" if home else hint(key, _KEYS[section])
    return refusal(origin, section, key, "is an unknown key", remedy)


def _not_toml(error: ValueError, text: str, where: str, lines: Mapping[_Key, list[int]]) -> ConfigError:
    """Explain a TOML syntax error, naming a repeated key or a non-ASCII character if there is one."""
    for (section, key), numbers in lines.items():
        if len(numbers) > 1:
            listed = ", ".join(map(str, numbers[:-1])) + f" and {numbers[-1]}"
            remedy = "keep one" if key else "join them into one"
            return refusal(f"{where}, lines {listed}", section, key, f"is given {len(numbers)} times", remedy)

    remedy = ""
    if position := _POSITION.search(str(error)):
        number, column = int(position[1]) - 1, int(position[2]) - 1
        character = text.replace("\r\n", "\n").split("\n")[number][column : column + 1]
        if not character.isascii():  # a word processor's quote, or a web page's lookalike space
            remedy = f"there is a {unicodedata.name(character, repr(character)).lower()}: use a plain one"
    return ConfigError(f"{where}: not TOML: {error}", remedy=remedy)
