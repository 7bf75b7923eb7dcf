"""The worked examples of docs/internals/format.md: the files and messages of one small cluster.

`EXAMPLES` maps each name on that page to an `Example` (page.py): a value, its bytes, the functions that
convert between them, and the size and label of each field. test_page.py compares them with the page, and
other tests use them as sample data. After a change of a format, rewrite the page's examples with:

    python -m tests.format.examples
"""

from collections.abc import Callable
from typing import Any

import msgpack

from neumann.format import (
    command,
    frame,
    history,
    journal,
    manifest,
    message,
    node_files,
    record,
    restored,
    rpc,
    segment,
    special,
    table,
    validation,
)
from neumann.format.checksum import digest
from neumann.format.frame import Frame, Kind
from neumann.format.history import History, HistoryRecord
from neumann.format.ids import Configuration, Member, Timeline
from neumann.format.journal import Journal
from neumann.format.manifest import Archiving, Manifest
from neumann.format.message import (
    Append,
    AppendReply,
    Envelope,
    MemberReport,
    SnapshotOffer,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from neumann.format.naming import ProgramRun, encode_naming
from neumann.format.node_files import Diverged, Identity, SyncMark, Vote
from neumann.format.restored import Restored
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from neumann.format.special import Archived, Break, Ended, Marker, Noop, Pause, Publish, Resume, Special
from neumann.format.table import Columns, Index
from tests.format.page import PAGE, Example, rewritten

# --- the cluster --------------------------------------------------------------------------------------

CLUSTER = bytes.fromhex("00112233445566778899aabbccddeeff")
STORAGE = bytes.fromhex("a0a1a2a3a4a5a6a7a8a9aaabacadaeaf")
TIMELINE = Timeline(1, 0x51D0C3A29F5B7E11)
START_NS = 1_700_000_000_000_000_000  # when the cluster was created
HISTORY = History(
    CLUSTER,
    (
        HistoryRecord(
            timeline=TIMELINE,
            parent=None,
            fork_index=0,
            fork_time_ns=0,
            base_index=0,
            base_term=1,
            time_ns=START_NS,
            reason="bootstrap",
        ),
    ),
)
MEMBERS = Configuration((Member("n1", STORAGE, "10.0.0.1:7878", "voter"),), removed=("n9",))

# Its commands, and the marker that seals its first log segment.
PUT_BERLIN = command.encode_put("cities", "berlin", command.pack_value({"population": 3_700_000}))
DELETE_ATLANTIS = command.encode_delete("cities", "atlantis", (command.REVISION, 7))
BATCH = command.encode_batch(
    [
        (command.PUT, "cities", "rome", (command.ABSENT,), command.pack_value(None)),
        (command.CHECK, "cities", "berlin", (command.VALUE, command.pack_value(1)), None),
    ]
)
SEAL = Marker(
    seal=True,
    snapshot=True,
    name="half",
    reported_index=0,
    reported_digest=b"",
    publish=Publish.REQUESTED,
    compaction=0,
    feature_level=2,
    clock_ns=START_NS,
    spread_ns=1_000_000,
    clocks=3,
)


def _frames() -> tuple[Frame, ...]:
    """Return the cluster's log, all of term 2: a no-op, a put and a delete in one frame, and the seal."""
    base = HISTORY.base
    noop = frame.encode(
        Kind.NOOP,
        first_index=1,
        term=2,
        time_ns=START_NS + 1,
        parent=base.chain,
        entries=[special.encode(Noop())[1]],
    )
    writes = frame.encode(
        Kind.DATA,
        first_index=2,
        term=2,
        time_ns=START_NS + 2,
        parent=noop.header.chain,
        entries=[PUT_BERLIN, DELETE_ATLANTIS],
    )
    seal = frame.encode(
        Kind.MARKER,
        first_index=4,
        term=2,
        time_ns=START_NS + 3,
        parent=writes.header.chain,
        entries=[special.encode(SEAL)[1]],
    )
    return noop, writes, seal


FRAMES = _frames()
END = FRAMES[-1].header.end
SEGMENT_HEADER = SegmentHeader(CLUSTER, TIMELINE, 1, HISTORY.base.term, HISTORY.base.chain)

# The table file after these writes, and the snapshot's manifest. The deleted row is a tombstone.
ROWS = Columns(
    ("cities\0atlantis", "cities\0berlin"),
    (None, command.pack_value({"population": 3_700_000})),
    (3, 2),
    (START_NS + 2, START_NS + 2),
)
CONTENT = table.encode_content(ROWS)
BLOCK = table.encode_block(CONTENT)
FILTER = table.encode_filter(table.fingerprints_of(ROWS.keys))
INDEX = Index([ROWS.keys[0]], [len(table.MAGIC) + len(BLOCK)], [len(ROWS.keys)], ROWS.keys[-1])
TABLE = table.MAGIC + BLOCK + FILTER + table.encode_end(INDEX, 2, 1, len(CONTENT), digest(CONTENT))
TABLE_REF = manifest.TableRef(
    digest=digest(CONTENT),
    rows=2,
    tombstones=1,
    raw_bytes=len(CONTENT),
    first_key=ROWS.keys[0],
    last_key=ROWS.keys[-1],
)
MANIFEST = Manifest(
    history=HISTORY,
    point=END,
    time_ns=START_NS + 3,
    configuration=MEMBERS,
    pause=None,
    archiving=Archiving(),
    tables=(TABLE_REF,),
    compaction=None,
    feature_level=2,
    block_bytes=65_536,
)

# A restore to index 3 starts a second timeline.
CHILD = HISTORY.child(
    HistoryRecord(
        timeline=Timeline(2, 0x0123456789ABCDEF),
        parent=TIMELINE,
        fork_index=3,
        fork_time_ns=START_NS + 2,
        base_index=1_000_004,
        base_term=9,
        time_ns=START_NS + 10**9,
        reason="restore",
    )
)
RESTORED = Restored(
    purpose="restore",
    fingerprint=digest(b"wanted"),
    timeline=CHILD.timeline,
    reached_index=3,
    reached_time_ns=START_NS + 2,
    base_index=1_000_004,
    rows=1,
    digest=digest(b"rows"),
    made_ns=START_NS + 10**9,
)

# Other small files, and the status that a follower reports.
DIVERGED = Diverged("snapshot 3 differs from the majority's", START_NS)
JOURNAL = Journal(
    "restore", (("raft", "aside/20231114T221320Z/raft"),), (("scratch/restore/raft", "raft"),), ("scratch",)
)
STATUS = MemberReport(
    start_number=3,
    clock_ns=START_NS,
    free_bytes=1 << 30,
    feature_level=2,
    snapshot_index=4,
    snapshot_digest=manifest.layout_digest(MANIFEST),
    applied_index=4,
    busy=False,
)
MARK = SyncMark(5, SEGMENT_HEADER_BYTES, *END, manifest_index=4, manifest_term=2, clean=True)


# --- the layout of each -------------------------------------------------------------------------------

# Each part is (size in bytes, label on the page).
FRAME_PARTS = (
    (4, "header_crc"),
    (4, "body_crc"),
    (4, "parent"),
    (4, "body_bytes"),
    (4, "entry_count"),
    (1, "kind"),
    (1, "version"),
    (2, "zero"),
    (8, "first_index"),
    (8, "term"),
    (8, "time_ns"),
)
SEGMENT_PARTS = (
    (8, "magic"),
    (4, "crc"),
    (4, "version"),
    (16, "cluster_id"),
    (4, "timeline counter"),
    (8, "timeline random"),
    (8, "first_index"),
    (8, "previous_term"),
    (4, "previous_chain"),
)
RECORD_PARTS = ((8, "magic"), (4, "crc"), (4, "length"))
RECORD_HEADER_BYTES = 16
BLOCK_PARTS = ((4, "crc"), (4, "raw_bytes"), (4, "stored_bytes"))
FOOTER_PARTS = (
    (4, "index_bytes"),
    (4, "index_crc"),
    (8, "rows"),
    (8, "tombstones"),
    (8, "raw_bytes"),
    (32, "digest"),
    (28, "zero"),
    (4, "crc"),
    (8, "magic"),
)


def _frame_parts(log_frame: Frame) -> tuple[tuple[int, str], ...]:
    if log_frame.header.kind is not Kind.DATA:
        return (*FRAME_PARTS, (log_frame.header.body_bytes, "body"))
    commands = [(len(packed), "a command") for packed in (PUT_BERLIN, DELETE_ATLANTIS)]
    return (*FRAME_PARTS, (frame.ARRAY_HEADER_BYTES, "array32 header"), *commands)


def _record_example(
    value: Any, encode: Callable[[Any], bytes], decode: Callable[[bytes, str], Any]
) -> Example:
    """Return the example of a small file that is one checksummed record."""
    data = encode(value)
    parts = (*RECORD_PARTS, (len(data) - RECORD_HEADER_BYTES, "payload"))
    return Example(value, data, lambda raw: decode(raw, "page"), encode, parts)


def _slot_example(
    value: Any, encode: Callable[[int, Any], bytes], decode: Callable[[bytes, str], tuple[int, Any]]
) -> Example:
    """Return the example of one slot of a two-slot file, unpadded. Its value is (sequence, value)."""

    def read(raw: bytes) -> tuple[int, Any]:
        return decode(raw.ljust(record.SLOT_BYTES, b"\0") * record.SLOT_COUNT, "page")

    def write(numbered: tuple[int, Any]) -> bytes:
        padded = encode(*numbered)
        payload_bytes = int.from_bytes(padded[12:RECORD_HEADER_BYTES], "little")
        return padded[: RECORD_HEADER_BYTES + payload_bytes]

    data = write((1, value))
    return Example(
        (1, value), data, read, write, (*RECORD_PARTS, (len(data) - RECORD_HEADER_BYTES, "payload"))
    )


def _msgpack_example(value: Any) -> Example:
    data = rpc.pack(value)
    return Example(
        value, data, lambda raw: msgpack.unpackb(raw, use_list=False), rpc.pack, ((len(data), ""),)
    )


def _special_example(value: Special) -> Example:
    """Return the example of a log entry that writes no row, such as a marker."""
    kind, body = special.encode(value)

    def read(raw: bytes) -> Special | None:
        return special.decode(frame.encode(kind, first_index=1, term=1, time_ns=1, parent=0, entries=[raw]))

    return Example(
        value, body, read, lambda decoded: special.encode(decoded)[1], ((len(body), f"kind {kind}"),)
    )


def _message_example(
    value: message.Message, frames: bytes = b"", status: MemberReport | None = None
) -> Example:
    """Return the example of a Raft message from n1, in its envelope."""
    envelope = Envelope(CLUSTER, TIMELINE, "n1", STORAGE, value, status)
    data = message.encode(envelope, frames)
    return Example(
        envelope, data, message.decode, lambda decoded: message.encode(decoded, frames), ((len(data), ""),)
    )


def _read_segment(data: bytes) -> tuple[SegmentHeader, tuple[Frame, ...]]:
    header = segment.decode_header(data, "page")
    return header, frame.decode_run(data[SEGMENT_HEADER_BYTES:])


def _write_segment(value: tuple[SegmentHeader, tuple[Frame, ...]]) -> bytes:
    header, frames = value
    return segment.encode_header(header) + b"".join(log_frame.data for log_frame in frames)


def _read_table(data: bytes) -> tuple[Columns, manifest.TableRef]:
    footer = table.decode_footer(data[-table.FOOTER_BYTES :], "page")
    index_start = len(data) - table.FOOTER_BYTES - footer.index_bytes
    index = table.decode_index(data[index_start : -table.FOOTER_BYTES], footer, "page")

    table.check_magic(data[: table.HEADER_BYTES], "page")
    content = table.decode_content(data[table.HEADER_BYTES : index.ends[0]], "page")
    rows = table.decode_rows(content, "page")
    assert table.decode_filter(data[index.ends[0] : index_start], "page") == table.fingerprints_of(rows.keys)
    return rows, footer.ref(index)


def _write_table(value: tuple[Columns, manifest.TableRef]) -> bytes:
    rows, ref = value
    content = table.encode_content(rows)
    block = table.encode_block(content)
    filters = table.encode_filter(table.fingerprints_of(rows.keys))
    index = Index([rows.keys[0]], [table.HEADER_BYTES + len(block)], [len(rows.keys)], rows.keys[-1])
    end = table.encode_end(index, ref.rows, ref.tombstones, len(content), digest(content))
    return table.MAGIC + block + filters + end


def _command_examples() -> dict[str, Example]:
    encoded_commands: dict[str, bytes] = {
        "put": PUT_BERLIN,
        "delete": DELETE_ATLANTIS,
        "batch": BATCH,
        "open": command.encode_open(),
        "put_in_session": command.with_session(PUT_BERLIN, 7, 3),
        "naming": encode_naming(9, ProgramRun("app.py", 7)),
    }
    return {
        name: Example(
            msgpack.unpackb(data, use_list=False),
            data,
            lambda raw: validation.check(raw, command.Limits()),
            rpc.pack,
            ((len(data), ""),),
        )
        for name, data in encoded_commands.items()
    }


def _log_examples() -> dict[str, Example]:
    """Return the examples of a segment, a frame, and the entries that frames carry."""
    data_frame = FRAMES[1]
    segment_bytes = _write_segment((SEGMENT_HEADER, FRAMES))
    segment_parts = (*SEGMENT_PARTS, *(part for log_frame in FRAMES for part in _frame_parts(log_frame)))

    return {
        "segment": Example(
            (SEGMENT_HEADER, FRAMES), segment_bytes, _read_segment, _write_segment, segment_parts
        ),
        "frame": Example(
            data_frame, data_frame.data, frame.decode, lambda decoded: decoded.data, _frame_parts(data_frame)
        ),
        **_command_examples(),
        "noop": _special_example(Noop()),
        "marker": _special_example(SEAL),
        "configuration": _special_example(MEMBERS),
        "pause": _special_example(Pause("backup", START_NS, "nightly")),
        "resume": _special_example(Resume("asked")),
        "archived": _special_example(Archived(4)),
        "break": _special_example(Break(5, 8, "disk lost")),
        "ended": _special_example(Ended(CHILD.timeline, "restored on n1")),
    }


def _file_examples() -> dict[str, Example]:
    """Return the examples of the other files, and of the records in them."""
    index_bytes = len(TABLE) - len(table.MAGIC) - len(BLOCK) - len(FILTER) - table.FOOTER_BYTES
    table_parts = (
        (8, "magic"),
        *BLOCK_PARTS,
        (len(BLOCK) - 12, "stored: LZ4"),
        (4, "crc"),
        (len(FILTER) - 4, "prints"),
        (index_bytes, "index"),
        *FOOTER_PARTS,
    )

    return {
        "identity": _record_example(
            Identity(CLUSTER, TIMELINE, "n1", STORAGE), node_files.encode_identity, node_files.decode_identity
        ),
        "vote": _slot_example(
            Vote(term=2, voted_for="n1", voted_storage=STORAGE, floor_term=0, floor_index=0, start_number=3),
            node_files.encode_vote_slot,
            node_files.decode_vote,
        ),
        "sync_mark": _slot_example(MARK, node_files.encode_mark_slot, node_files.decode_mark),
        "history": _record_example(CHILD, history.encode, history.decode),
        "manifest": _record_example(MANIFEST, manifest.encode, manifest.decode),
        "session": _msgpack_example((7, 3, ((1, 8, 0), (2, 9, 0), (3, 11, 1)))),
        "journal": _record_example(JOURNAL, journal.encode, journal.decode),
        "restored": _record_example(RESTORED, restored.encode, restored.decode),
        "diverged": _record_example(DIVERGED, node_files.encode_diverged, node_files.decode_diverged),
        "table": Example((ROWS, TABLE_REF), TABLE, _read_table, _write_table, table_parts),
        "content": Example(
            (ROWS.keys[1], ROWS.values[1], ROWS.revisions[1]),
            table.content_bytes(ROWS.cut(1, 2)),
            lambda raw: msgpack.unpackb(raw, use_list=False),
            rpc.pack,
            ((len(table.content_bytes(ROWS.cut(1, 2))), ""),),
        ),
    }


def _network_examples() -> dict[str, Example]:
    """Return the examples of Raft messages and RPC messages."""
    # An Append is sent with the bytes of its frames, and received with the decoded frames.
    append = Append(
        term=2,
        prev_index=1,
        prev_term=2,
        prev_chain=FRAMES[0].header.chain,
        commit_index=1,
        round=5,
        last_index=3,
    )
    sent = _message_example(append, FRAMES[1].data)
    received = sent.value._replace(message=append._replace(frames=(FRAMES[1],)))

    return {
        # Raft messages.
        "vote_request": _message_example(
            VoteRequest(term=3, last_index=4, last_term=2, pre=False, transfer=False)
        ),
        "vote_reply": _message_example(
            VoteReply(term=3, granted=True, pre=False, candidate=STORAGE), status=STATUS
        ),
        "append": sent._replace(value=received),
        "append_reply": _message_example(
            AppendReply(term=2, ok=True, match_index=3, match_term=2, round=5), status=STATUS
        ),
        "snapshot_offer": _message_example(
            SnapshotOffer(term=2, index=4, snapshot_term=2, chain=END.chain, round=6)
        ),
        "timeout_now": _message_example(TimeoutNow(term=2)),
        # RPC messages. The first field is 0 in a request, 1 in a response and 2 in a notification.
        "request": _msgpack_example((0, 1, "get", ("cities", "berlin", False))),
        "answer": _msgpack_example(
            (1, 1, None, (command.pack_value({"population": 3_700_000}), 2, START_NS + 2))
        ),
        "refusal": _msgpack_example((1, 2, ("not_found", "no such row", {"remedy": "check the key"}), None)),
        "notification": _msgpack_example((2, "raft", (_message_example(TimeoutNow(term=2)).data,))),
    }


EXAMPLES = _log_examples() | _file_examples() | _network_examples()


def main() -> None:
    """Write the examples into the page."""
    PAGE.write_text(rewritten(PAGE.read_text(encoding="utf-8"), EXAMPLES), encoding="utf-8")
    print(f"{PAGE}: {len(EXAMPLES)} examples")


if __name__ == "__main__":
    main()
