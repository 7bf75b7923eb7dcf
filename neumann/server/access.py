"""Who may do what, on both ports.

A caller is a node, which proves itself by its certificate, or has a token with a name and a role. Each HTTP
route and each RPC method names the role that it needs. Where nothing is asked for a credential, a caller
without one may do everything that needs no certificate.

HTTP asks for a token as soon as a token file is configured. Port 7878 asks with `tls = "require"`. On
the way there, with `accept` and `prefer`, connections that `require` would refuse are counted by host.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from neumann.config import ROLES, Config, decode
from neumann.env.doors import Files
from neumann.env.files import read_file
from neumann.env.tls import Certificates, Tls, is_encrypted, load_certificates
from neumann.errors import ConfigError, Forbidden, Unauthorized
from neumann.format.times import NS_PER_S, time_text
from neumann.node import counting
from neumann.node.admin import ANY_NODE, LEADER_ONLY, OPERATIONS
from neumann.node.lines import BESIDE
from neumann.replica.reader import READ_INDEX

log = logging.getLogger(__name__)

ANYBODY, NODE = "anybody", "node"
_EVERYTHING = ROLES["operate"] | {NODE}
_UNPROTECTED_MAX = 1000

_OPERATIONS = {
    **{ANY_NODE + name: operation for name, operation in OPERATIONS.items()},
    **{LEADER_ONLY + name: operation for name, operation in OPERATIONS.items() if operation.on_leader},
    **{name: OPERATIONS[name] for name in ("status", "snapshot", "restore_point")},  # positional parameters
}
METHODS: Mapping[str, str] = {
    "hello": ANYBODY,
    **dict.fromkeys(("get", "scan", "query", "tables", "watch"), "read"),
    "write": "write",
    **dict.fromkeys(("log.describe", "log.read"), "backup"),
    **{method: operation.role for method, operation in _OPERATIONS.items()},
    **dict.fromkeys(("raft", "leader.write", "who", "announce", "leave", BESIDE, READ_INDEX), NODE),
    **dict.fromkeys(("snapshot.describe", "snapshot.read", "table.read", counting.METHOD), NODE),
    **dict.fromkeys(("segment.read", "segment.find"), NODE),
}
"""RPC method -> the role that it requires. With `require`, a method that is missing here is denied."""
ADMINISTRATIVE = frozenset(method for method, operation in _OPERATIONS.items() if operation.changes_state)
"""The methods that change something besides rows. Each call goes into the audit log."""


class Caller(NamedTuple):
    """Who calls: the name of a node or token, and what it may do."""

    name: str
    may: frozenset[str]


NOBODY = Caller("", frozenset())


def methods_for(may: frozenset[str]) -> frozenset[str]:
    """The RPC methods that a caller may use."""
    return frozenset(method for method, role in METHODS.items() if role == ANYBODY or role in may)


class Loaded(NamedTuple):
    """What the files of the section [security] hold. `tokens`: SHA-256 of a token -> who has it."""

    tokens: Mapping[str, Caller]
    certificates: Certificates
    requires_token: bool = False
    """A token file is configured. It may hold no token: then no token is valid."""


OPEN = Loaded({}, Certificates())


def load(files: Files, config: Config) -> Loaded:
    """Read the files of [security]; ConfigError if one is not right."""
    security = config.security
    callers: dict[str, Caller] = {}
    if security.token_file:
        callers[_digest(_read_token(files, security.token_file))] = Caller("token_file", ROLES["operate"])
    if security.tokens_file:
        callers |= _read_tokens(files, security.tokens_file)
    requires_token = bool(security.token_file or security.tokens_file)
    return Loaded(callers, load_certificates(security, config.node.id), requires_token)


class Access:
    """The rules of one server. `tls` is also what its node dials with."""

    def __init__(self, loaded: Loaded = OPEN, tls: Tls | None = None) -> None:
        self.tls = tls or Tls()
        self._loaded = loaded
        self._unprotected: dict[tuple[str, str], int] = {}
        self.changed: list[Callable[[], None]] = []
        """Called after `use`: open connections are judged again."""
        self.tls.use(loaded.certificates)

    @property
    def loaded(self) -> Loaded:
        """What counts now."""
        return self._loaded

    def use(self, loaded: Loaded) -> None:
        """Let other tokens and certificates count from now on, on open connections too."""
        self._loaded = loaded
        self.tls.use(loaded.certificates)
        for changed in self.changed:
            changed()

    @property
    def is_closed(self) -> bool:
        """Whether everybody needs TLS and a credential."""
        return self._loaded.certificates.mode == "require"

    def caller(self, token: str, certificate: str, is_node: Callable[[str], bool]) -> Caller:
        """Who has this token, or this name in its certificate. `is_node` knows the names of the nodes."""
        if certificate and is_node(certificate):
            return Caller(certificate, _EVERYTHING)
        return self._loaded.tokens.get(_digest(token), NOBODY) if token else NOBODY

    def judge(self, port: str, transport: asyncio.BaseTransport, caller: Caller) -> None:
        """Count what `require` would refuse, and log the first time of each host."""
        if self._loaded.certificates.mode not in ("accept", "prefer"):
            return
        host = host_of(transport)
        if not is_encrypted(transport):
            self._count(f"{port} without TLS", host)
        if not caller.may:
            self._count(f"{port} without a credential", host)

    def _count(self, what: str, host: str) -> None:
        if (what, host) not in self._unprotected:
            if len(self._unprotected) >= _UNPROTECTED_MAX:
                return
            self._unprotected[what, host] = 0
            log.warning('%s uses %s; tls = "require" would refuse it', host, what)
        self._unprotected[what, host] += 1

    def gauges(self) -> dict[str, Any]:
        """The numbers for /metrics."""
        return {
            "unprotected_total": self._unprotected,
            "certificate_expiry_timestamp_seconds": self._loaded.certificates.expires_s,
        }

    def status(self) -> dict[str, Any]:
        """The keys that this node adds to the cluster status."""
        expires_s = self._loaded.certificates.expires_s
        return {"certificate_expires": time_text(expires_s * NS_PER_S, 0) if expires_s else None}

    def asks_http(self) -> bool:
        """Whether an HTTP request needs a credential."""
        return self.is_closed or self._loaded.requires_token


def allows(caller: Caller, role: str) -> bool:
    """Whether the caller may do what needs this role."""
    return role == ANYBODY or role in caller.may


def refusal(caller: Caller, role: str, what: str) -> Unauthorized:
    """The error for a caller that may not: Forbidden if it is known."""
    needed = "the certificate of a node" if role == NODE else f"a token with the role {role}"
    if caller.may:
        return Forbidden(f"{what} needs {needed}, and {caller.name} is none", remedy="use another token")
    return Unauthorized(
        f"{what} needs {needed}",
        remedy="send Authorization: Bearer ..., use --token-file, or neumann.connect(..., token=...)",
    )


def host_of(transport: asyncio.BaseTransport | None) -> str:
    """The address of the other end, without its port."""
    peer = transport.get_extra_info("peername") if transport is not None else None
    return str(peer[0]) if peer else "a client that has gone"


def log_call(caller: Caller, host: str, call: str, result: object) -> None:
    """Who did what: one line for an administrative call, also if it failed or was refused."""
    log.info("%s: %.200s: %s", f"{caller.name} at {host}" if caller.name else host, call, result)


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()


def _read(files: Files, key: str, path: str) -> str:
    try:
        return decode(read_file(files, path))
    except (OSError, ValueError) as error:
        raise ConfigError(f"security.{key} {path} can't be read: {error}") from error


def _read_token(files: Files, path: str) -> str:
    token = _read(files, "token_file", path).strip()
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(f"security.token_file {path} does not hold one word", remedy="write a random token")
    return token


def _read_tokens(files: Files, path: str) -> dict[str, Caller]:
    """Each line has a name, a role, and the SHA-256 of the token in hex. Lines with # are remarks."""
    callers: dict[str, Caller] = {}
    for number, line in enumerate(_read(files, "tokens_file", path).splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        is_whole = (
            len(words) == 3 and len(words[2]) == 64 and not set(words[2].lower()) - set("0123456789abcdef")
        )
        if not is_whole or words[1] not in ROLES:
            raise ConfigError(
                f"security.tokens_file {path}, line {number} has no name, role and SHA-256",
                remedy=f"neumann-admin token-create makes such a line; roles are {', '.join(ROLES)}",
            )
        callers[words[2].lower()] = Caller(words[0], ROLES[words[1]])
    return callers
