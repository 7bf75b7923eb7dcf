"""Checks a node's security settings: unusable files are errors, and risky settings are warnings."""

from __future__ import annotations

import contextlib
import os

from neumann.config import Config, is_loopback, split_address
from neumann.env.disk import RealDisk
from neumann.env.tls import check_fit_for_peers
from neumann.server.access import load

_TOKEN_BYTES_MIN = 16


def check_files(config: Config) -> None:
    """Raise ConfigError if a file of [security] is invalid, or if peers would reject the certificate.

    The encryption key of the backups is read too, if one is configured.
    """
    certificates = load(RealDisk(), config).certificates
    if config.node.others:
        check_fit_for_peers(certificates, config)

    if config.backup.encryption_key_file:
        from neumann.backends.keys import read_key_file  # cryptography is optional

        read_key_file(config.backup.encryption_key_file)


def insecure_settings(config: Config) -> list[str]:
    """Return a one-line warning for each insecure setting."""
    own, warnings = config.security, []
    (host, port), (http_host, http_port) = map(split_address, (config.node.listen, config.node.admin_listen))
    if own.insecure and own.tls != "require":
        has_token = own.token_file or own.tokens_file
        open_ports = [str(port)] if not is_loopback(host) else []
        open_ports += [str(http_port)] if not is_loopback(http_host) and not has_token else []
        if open_ports:
            who = f"any client that reaches port {' or '.join(open_ports)}"
            text = "can read, write and administer this cluster; docs/guides/security.md closes it"
            warnings.append(f"insecure = true: {who} {text}")
    for path in filter(None, (own.token_file, own.tls_key_file, config.backup.encryption_key_file)):
        with contextlib.suppress(OSError):  # check_files reports that it can't be read
            mode = os.stat(path).st_mode & 0o777
            if mode & 0o077 and mode != 0o440:  # a mounted secret is root's, and is read through its group
                warnings.append(f"other users can read {path}: chmod 600 {path}")
    if own.token_file:
        with contextlib.suppress(OSError), open(own.token_file, "rb") as file:
            if len(file.read(_TOKEN_BYTES_MIN + 2).strip()) < _TOKEN_BYTES_MIN:
                text = "is short, and can be guessed: openssl rand -hex 32 makes a good one"
                warnings.append(f"the token in {own.token_file} {text}")
    return warnings
