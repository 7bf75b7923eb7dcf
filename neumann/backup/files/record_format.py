"""Encodes and decodes the records of a repository: the JSON files under records/. No I/O.

A record is a JSON object with two fields beside its body. `record` is its own name, which exposes a file that
is stored under another one. `crc32c` is the checksum of all other fields.
"""

import json
from collections.abc import Mapping
from typing import Any

from neumann.errors import Corrupt
from neumann.format.checksum import crc32c
from neumann.remedy import shell_word

DELETE_RECORD_ADVICE = "delete it, which loses what it records, such as a pin; a restore does not need it"
CONFIG_REMEDY = (
    "make that file readable, or replace it from a copy; or delete it, and pass the limits to expire"
)
"""The advice for a damaged `cluster/config`, without which `expire` applies the default limits."""


def encode_record(label: str, body: Mapping[str, object]) -> bytes:
    """Serialize a record with its `label`, which is `<kind>/<name>`, and a checksum."""
    labeled = {"record": label, **body}
    checksum = crc32c(json.dumps(labeled, ensure_ascii=False).encode())
    return json.dumps({**labeled, "crc32c": checksum}, ensure_ascii=False, indent=1).encode() + b"\n"


def decode_record(label: str, data: bytes, where: str) -> dict[str, Any]:
    """Return the body of a record. Raises Corrupt unless it is intact and has the expected `label`."""
    try:
        body = json.loads(data)
        stored_label = body.pop("record")
        del body["crc32c"]
    except (ValueError, AttributeError, KeyError, TypeError) as error:
        raise Corrupt(f"{where} is corrupt: it is not a valid record", remedy=record_remedy(where)) from error

    # Encoding the body again recomputes the checksum.
    if encode_record(stored_label, body) != data:
        raise Corrupt(f"{where} is corrupt: checksum mismatch", remedy=record_remedy(where))
    if stored_label != label:
        raise Corrupt(f"{where} is corrupt: it is the record {stored_label}", remedy=record_remedy(where))
    return dict(body)


def record_remedy(stored_path: str) -> str:
    """Return the advice for a corrupt record, given the name under which other programs see its file."""
    choice = f"replace the file from a copy; or {DELETE_RECORD_ADVICE}"
    if stored_path.startswith("/"):
        return f"{choice}: rm {shell_word(stored_path)}"
    return f"{choice} (docs/runbook.md, The repository is corrupt)"
