"""A certificate authority for tests."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage
from cryptography.x509.oid import NameOID

from neumann.config import SecurityConfig


class Authority:
    """Writes NAME.pem and NAME.key into a directory."""

    def __init__(self, directory):
        self.directory, self.issued = directory, {}

    def issue(
        self, name, by=None, days=100, usages=(Usage.SERVER_AUTH, Usage.CLIENT_AUTH), address=None, host=None
    ):
        """An authority, or the certificate of a node if the name starts with n.

        A node's certificate is for the DNS name `host`, or else for the IP address `address`."""
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name.rstrip("'"))])
        issuer, signer = self.issued[by] if by else (subject, key)
        is_ca = not name.startswith("n")
        builder = x509.CertificateBuilder(
            issuer, subject, key.public_key(), x509.random_serial_number()
        ).not_valid_before(now - timedelta(days=10))
        builder = builder.not_valid_after(now + timedelta(days=days))
        usage = x509.KeyUsage(not is_ca, *[False] * 4, is_ca, is_ca, False, False)
        for extension in (x509.BasicConstraints(is_ca, None), usage):
            builder = builder.add_extension(extension, critical=True)
        extensions = [
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        ]
        if not is_ca:
            ip = x509.IPAddress(ip_address(address or "127.0.0.1"))
            names = x509.SubjectAlternativeName([x509.DNSName(host) if host else ip])
            extensions += [names, x509.ExtendedKeyUsage(usages)]
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        pem = serialization.Encoding.PEM
        (self.directory / f"{name}.pem").write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(pem))
        private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        (self.directory / f"{name}.key").write_bytes(private)
        self.issued[name] = subject, key

    def join(self, target, *names):
        text = "".join((self.directory / f"{name}.pem").read_text() for name in names)
        (self.directory / f"{target}.pem").write_text(text)

    def security(self, name="n1", trusted="root", mode="require"):
        own = self.directory / name
        return SecurityConfig(mode, f"{own}.pem", f"{own}.key", f"{self.directory}/{trusted}.pem")
