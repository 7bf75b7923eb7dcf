"""Verbs that make what [security] names: certificates for the nodes, and tokens for their clients."""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Any

import click

from neumann.cli import extras, output, settings
from neumann.cli.call import Call, verb
from neumann.config import NODE_ID, ROLES
from neumann.errors import BadInput, StorageFailed

with extras.needed("neumann-admin", "certs"):
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")
_AUTHORITY_DAYS = 3650
_NODE_DAYS = 825
_CLOCKS_MAY_DIFFER = timedelta(hours=1)
_LOCAL = ("localhost", "127.0.0.1", "::1")
_SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)
"""Strict clients, such as Python from 3.13 on, want this of an authority, and key identifiers of all."""


@verb("cert-create")
@click.argument("nodes", metavar="ID=HOST[,HOST]...", nargs=-1, required=True)
@click.option("--dir", "directory", metavar="D", required=True, help="Where the files go; made if missing.")
def cert_create(call: Call, nodes: tuple[str, ...], directory: str) -> None:
    """Make a certificate for each node, and the authority that signs them.

    HOST is an address or a name by which others reach the node. Copy ca.pem, ID.pem and ID.key to each
    node, then type neumann-admin reload there. Before the certificates expire, type the same command again.
    It makes new ones with the same authority. Keep ca.key in a safe place, because it can make a node.
    """
    wanted = dict(_node(text) for text in nodes)
    path = settings.absolute(directory)
    try:
        os.makedirs(path, exist_ok=True)
        key, authority = _authority(path)
        until = min(datetime.now(UTC) + timedelta(days=_NODE_DAYS), authority.not_valid_after_utc)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
        for node_id, hosts in wanted.items():
            own = ec.generate_private_key(ec.SECP256R1())
            names = _alternative_names([node_id, *hosts, *_LOCAL])
            usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
            made = (
                _begin(node_id, authority.subject, own, until)
                .add_extension(names, critical=False)
                .add_extension(usage, critical=False)
                .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
                .add_extension(issuer, critical=False)
                .sign(key, hashes.SHA256())
            )
            _write(f"{path}/{node_id}.key", _private(own), 0o600)
            _write(f"{path}/{node_id}.pem", made.public_bytes(serialization.Encoding.PEM), 0o644)
    except OSError as error:
        raise StorageFailed(f"{error.filename or path} can't be written: {error.strerror}") from error
    listed, expires = sorted(wanted), f"{until:%Y-%m-%dT%H:%M:%SZ}"
    body = {"directory": path, "nodes": listed, "expires": expires}
    call.show(body, lambda: _lines(path, listed, expires))


@verb("token-create")
@click.argument("name")
@click.argument("role", type=click.Choice(tuple(ROLES)))
@click.option("--tokens-file", metavar="FILE", help="Add the line to this file; made if missing.")
def token_create(call: Call, name: str, role: str, tokens_file: str | None) -> None:
    """Make a token for one program or person. It is shown once: the nodes keep only its hash.

    The line goes into [security] tokens_file of every node; then neumann-admin reload. To take the token
    back, remove the line.
    """
    if not NODE_ID.fullmatch(name):
        raise BadInput(f"{name!r} is no name for a token", remedy='use letters, digits, ".", "_" and "-"')
    token = secrets.token_hex(32)
    line = f"{name} {role} {hashlib.sha256(token.encode()).hexdigest()}"
    if tokens_file:
        path = settings.absolute(tokens_file)
        try:
            _add_line(path, line)
        except OSError as error:
            raise StorageFailed(f"{path} can't be written: {error.strerror}") from error
    call.show({"token": token, "line": line}, lambda: output.fields({"token": token, "line": line}))


def _add_line(path: str, line: str) -> None:
    with open(path, "a+b", opener=_private_file) as file:
        file.seek(0)
        before = file.read()
        if b"\0" in before:
            raise BadInput(f"{path} is not UTF-8; no token was made", remedy="save it as UTF-8")
        if before and not before.endswith(b"\n"):
            file.write(b"\n")
        file.write(f"{line}\n".encode())


def _node(text: str) -> tuple[str, list[str]]:
    node_id, _, hosts = text.partition("=")
    listed = hosts.split(",")
    if not NODE_ID.fullmatch(node_id) or not all(_is_ip(host) or _HOST.fullmatch(host) for host in listed):
        raise BadInput(f"{text!r} is not ID=HOST", remedy="write it like n1=10.0.0.1, without a port")
    if node_id == "ca":
        raise BadInput(
            "the files of a node named ca would replace ca.key and ca.pem", remedy="rename the node"
        )
    return node_id, listed


def _is_ip(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _authority(path: str) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    """The authority in this directory; a new one if there is none."""
    if os.path.exists(f"{path}/ca.key") or os.path.exists(f"{path}/ca.pem"):
        return _read_authority(path)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "neumann authority")])
    made = (
        _begin("neumann authority", name, key, datetime.now(UTC) + timedelta(days=_AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_SIGNS_CERTIFICATES, critical=True)
        .sign(key, hashes.SHA256())
    )
    _write(f"{path}/ca.pem", made.public_bytes(serialization.Encoding.PEM), 0o644)
    _write(f"{path}/ca.key", _private(key), 0o600)
    return key, made


def _read_authority(path: str) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    """BadInput unless both files are there, and belong together."""
    remedy = f"copy the cluster's ca.key and ca.pem to {path}; for a new authority, name an empty --dir"
    try:
        with open(f"{path}/ca.key", "rb") as file:
            key: Any = serialization.load_pem_private_key(file.read(), None)
        with open(f"{path}/ca.pem", "rb") as file:
            authority = x509.load_pem_x509_certificate(file.read())
    except (OSError, ValueError, TypeError) as error:  # the last one for a key with a password
        raise BadInput(f"the authority in {path} can't be read: {error}", remedy=remedy) from error
    if key.public_key() != authority.public_key():
        raise BadInput(f"{path}/ca.key is not the key of ca.pem", remedy=remedy)
    if authority.not_valid_after_utc <= datetime.now(UTC):
        raise BadInput(f"{path}/ca.pem has expired", remedy="name an empty --dir for a new authority")
    return key, authority


def _begin(
    name: str, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, until: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - _CLOCKS_MAY_DIFFER)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _alternative_names(hosts: list[str]) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName(
        [
            x509.IPAddress(ip_address(host)) if _is_ip(host) else x509.DNSName(host)
            for host in dict.fromkeys(hosts)
        ]
    )


def _private(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _private_file(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _write(path: str, data: bytes, mode: int) -> None:
    """Replace the file as a whole: a node may read it at any moment."""
    part = f"{path}.part"
    if os.path.lexists(part):
        os.unlink(part)
    with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.rename(part, path)


def _lines(path: str, nodes: list[str], expires: str) -> str:
    first = nodes[0]
    return "\n".join(
        [
            f"certificates of {', '.join(nodes)} are in {path}, and expire at {expires}",
            f"copy ca.pem and the two files of each node there; for {first}, put this into config.toml:",
            "",
            "[security]",
            'tls = "accept"  # then "prefer" on all nodes, then "require"',
            'tls_ca_file = "/etc/neumann/ca.pem"',
            f'tls_cert_file = "/etc/neumann/{first}.pem"',
            f'tls_key_file = "/etc/neumann/{first}.key"',
        ]
    )
