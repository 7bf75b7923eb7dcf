"""TLS for what a process dials and accepts.

Nodes and programs check each other by one certificate authority. The common name in a node's certificate is
its node id. `Tls` holds what new connections use; `use` replaces all of it, and existing connections stay.
"""

from __future__ import annotations

import contextlib
import logging
import ssl
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from neumann.config.keys import SecurityConfig
from neumann.errors import ConfigError

if TYPE_CHECKING:
    import asyncio  # commands without an event loop use this module too

log = logging.getLogger(__name__)

_REMEDY = "neumann-admin cert-create makes all three files"


class Certificates(NamedTuple):
    """What a process shows to others, and whom it believes. `mode` is [security] tls. `expires_s`: the end of
    the own certificate, in seconds since 1970."""

    mode: str = "off"
    server: ssl.SSLContext | None = None
    client: ssl.SSLContext | None = None
    expires_s: int = 0

    @property
    def dials(self) -> tuple[ssl.SSLContext | None, ...]:
        """How to dial a peer: each way in turn. None is without TLS."""
        return {"require": (self.client,), "prefer": (self.client, None)}.get(self.mode, (None,))

    def would_refuse(self, transport: asyncio.BaseTransport) -> bool:
        """Whether an open connection would not come in now. With `require`, that is a plain one, and one with
        a certificate from before an authority was removed."""
        if self.mode != "require" or self.server is None:
            return False
        encrypted: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        if encrypted is None:
            return True
        if encrypted.context is self.server or not name_of_peer(transport):
            return False
        return not {*encrypted.context.get_ca_certs(True)} <= {*self.server.get_ca_certs(True)}


class Tls:
    """The certificates of this process now."""

    def __init__(self) -> None:
        self.now = Certificates()
        self._warned: dict[str, str] = {}

    def warn(self, address: str, error: Exception) -> None:
        """Say once why a node can't be reached with TLS."""
        if self._warned.get(address) != str(error):
            self._warned[address] = str(error)
            log.warning("no TLS with %s: %s", address, error)

    def use(self, certificates: Certificates) -> None:
        """Use these for new connections."""
        self.now = certificates


class Credentials(NamedTuple):
    """What a client shows to a server. Without `context` it uses no TLS."""

    token: str = ""
    context: ssl.SSLContext | None = None


def load_certificates(security: SecurityConfig, node_id: str = "") -> Certificates:
    """Read the files that the configuration names. ConfigError if they do not fit together, have expired, or
    are not for `node_id`."""
    if security.tls == "off":
        return Certificates()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = client_context(security.tls_ca_file)
    try:
        for context in (server, client):
            context.load_cert_chain(security.tls_cert_file, security.tls_key_file, password=_no_password)
        server.load_verify_locations(security.tls_ca_file)
    except (OSError, ValueError) as error:
        files = f"{security.tls_cert_file} and {security.tls_key_file}"
        raise ConfigError(
            f"security.tls_cert_file: {files} can't be used: {error}", remedy=_REMEDY
        ) from error
    server.verify_mode = ssl.CERT_OPTIONAL
    try:
        own = _greet_oneself(server, client_context(security.tls_ca_file))
    except ssl.SSLError as error:
        text = f"{security.tls_cert_file} is refused by {security.tls_ca_file}: {error.verify_message}"  # type: ignore[attr-defined]
        raise ConfigError(f"security.tls_cert_file: {text}", remedy=_REMEDY) from error
    if node_id and _common_name(own) != node_id:
        text = (
            f"{security.tls_cert_file} is the certificate of {_common_name(own)}, and this node is {node_id}"
        )
        raise ConfigError(f"security.tls_cert_file: {text}", remedy="copy the files of this node")
    return Certificates(security.tls, server, client, int(ssl.cert_time_to_seconds(own["notAfter"])))


def _greet_oneself(server: ssl.SSLContext, client: ssl.SSLContext) -> dict[str, Any]:
    """Let both sides shake hands in memory. Returns the certificate as a client sees it."""
    client.check_hostname = False
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialler = client.wrap_bio(to_client, to_server)
    listener = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (dialler, listener, dialler, listener):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return dialler.getpeercert() or {}


def tls_of(security: SecurityConfig) -> Tls:
    """For a command beside a node: it dials as the node does."""
    tls = Tls()
    tls.use(load_certificates(security))
    return tls


def client_context(ca_file: str, cert_file: str = "", key_file: str = "") -> ssl.SSLContext:
    """For a program that dials. It believes this authority alone; without one, those of the system."""
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"the certificate authority {ca_file} can't be read: {error}", remedy=_REMEDY
        ) from error
    if cert_file:
        try:
            context.load_cert_chain(cert_file, key_file or None, password=_no_password)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"the certificate {cert_file} can't be used: {error}", remedy=_REMEDY
            ) from error
    return context


def _no_password() -> str:
    """A key with a password would make the start wait for a person."""
    raise ValueError("the key has a password")


def name_of_peer(transport: asyncio.BaseTransport) -> str:
    """The common name in the certificate of the other end; "" if it showed none."""
    certificate = transport.get_extra_info("peercert")
    return _common_name(certificate) if certificate else ""


def _common_name(certificate: Mapping[str, Any]) -> str:
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[0] if names else ""


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    """Whether the connection uses TLS."""
    return transport.get_extra_info("ssl_object") is not None
