"""Keeps the password of a URL, as in `s3://KEY:SECRET@bucket`, out of errors and logs.

No address and no location takes credentials, but other programs do, so users write them there.
"""

from __future__ import annotations

import re

from neumann.errors import BadInput

_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")


def hide_credentials(url: str) -> str:
    """Return a URL or an address with a placeholder for all between its scheme and its last `@`.

    A password may contain any character, even `/` or `@`, so the rules of URLs cannot tell where it ends.
    """
    credentials, at, rest = url.rpartition("@")
    if not at:
        return url
    scheme = _SCHEME.match(credentials)
    return f"{scheme[0] if scheme else ''}<hidden>@{rest}"


def refuse_credentials(address: str) -> None:
    """Raise BadInput, without repeating them, if the address of a node contains credentials."""
    if "@" in address:
        raise BadInput(
            f"the address {hide_credentials(address)!r} contains credentials",
            remedy="remove them; a client passes its token with --token-file, or with token= in Python",
        )
