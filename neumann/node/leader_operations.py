"""What the leader does for the admin operations that admin/operations.py declares. Three rules hold for all:

- A request is answered by an entry that was proposed after it came. If the caller goes away, the operation
  continues.
- A refused request has changed nothing. RefusedByState (exit code 9): the state forbids it. NotFound (10):
  there is no such member. Unavailable (8): a transient error.
- What has to be remembered is in the log, and not in one node's settings. The configuration holds the removed
  members, the learners that stay learners, and the added nodes that have not joined yet (their storage id is
  empty). The archiving state is there too (R7): an empty archive_command only pauses archiving and keeps the
  log; `archive_stop` ends it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from neumann.config import NODE_ID, split_address
from neumann.env.interfaces import Locality
from neumann.errors import (
    ArchiveGap,
    BadInput,
    NeumannError,
    NotFound,
    OutcomeUnknown,
    RefusedByState,
    Unavailable,
)
from neumann.format import limits, names
from neumann.format import manifest as manifest_format
from neumann.format.counts import entry_count
from neumann.format.ids import LEARNER, VOTER, Configuration, Member
from neumann.format.manifest import layout_digest
from neumann.format.special import Break, Pause, Publish, Resume
from neumann.format.status import Problem, problem_to_json
from neumann.format.times import time_text
from neumann.node.discovery.address_check import LISTEN, advertises_loopback
from neumann.node.replica.replica import Replica
from neumann.node.replica.waiters import Condition
from neumann.node.status import missing_nodes
from neumann.node.status.members import heard_lately, voters_configured
from neumann.node.status.report import member_statuses
from neumann.node.status.verdict import HELD, HELD_REMEDY
from neumann.raft.quorum import majority
from neumann.remedy import admin_command

if TYPE_CHECKING:
    from neumann.format.admin_replies import (
        ArchiveCheckReply,
        ArchiveFlushReply,
        ArchiveStopReply,
        LeaderTransferReply,
        MembersReply,
        PauseReply,
        RestorePointJson,
        RestorePointReply,
        ResumeReply,
        SnapshotTakenReply,
        WaitProtectedReply,
    )
    from neumann.format.status_replies import MemberJson

_log = logging.getLogger(__name__)
_DESCRIBE_AGAIN_S = 0.05
_DESCRIBE_TIMEOUT_S = 2.0
_LAGGARD_WAIT_S = 10.0
_PROTECTED_WAIT_S = 0.5
_SECOND_NS = 1_000_000_000


# --- snapshots, pauses and restore points -------------------------------------------------------------


async def snapshot(replica: Replica, timeout_s: float) -> SnapshotTakenReply:
    """Take a snapshot, and wait until a majority has published it.

    On timeout, raises OutcomeUnknown with the snapshot's id in its `detail`.
    """
    check_leads(replica)
    index = replica.duties.propose_marker(snapshot=True, publish=Publish.REQUESTED)
    result = await wait_for_snapshot(replica, index, replica.raft.term, timeout_s)
    replica.snapshots.record_requested(index)
    return result


async def wait_for_snapshot(replica: Replica, index: int, term: int, timeout_s: float) -> SnapshotTakenReply:
    """Wait until a majority has published the snapshot of this leader's marker, and describe it."""
    snapshot_id = f"{index}-{term}"
    replica.pump()
    try:
        async with asyncio.timeout(timeout_s):
            await wait_in_term(
                replica,
                term,
                f"snapshot {snapshot_id}",
                lambda: replica.snapshots.newest.last_index >= index and replica.snapshots.find(index),
            )
            taken = replica.snapshots.find(index)
            assert taken is not None
            holders = await _wait_for_holders(replica, index, term, taken.digest)
    except TimeoutError:
        raise OutcomeUnknown(
            f"snapshot {snapshot_id} is not on a majority after {timeout_s:g} s; it continues",
            remedy=f"look for {snapshot_id} in neumann-admin snapshot-list",
            detail={"id": snapshot_id},
        ) from None

    return {
        "id": snapshot_id,
        "index": index,
        "term": term,
        "time": time_text(taken.time_ns),
        "digest": taken.digest.hex(),
        "durable_on": sorted([replica.identity.node_id, *holders]),
    }


async def _wait_for_holders(replica: Replica, index: int, term: int, digest: bytes) -> list[str]:
    """Wait until a majority has this snapshot of the leader, and return the other members that have it."""
    snapshot_id = f"{index}-{term}"
    held: dict[str, bool] = {}

    def has_new_holder() -> bool:
        exact, _ = replica.peers.snapshot_holders(index, digest)
        return not all(map(held.get, exact))

    while True:
        check_term(replica, term, f"snapshot {snapshot_id}")
        await find_holders(replica, index, snapshot_id, digest, held)
        holders = [node_id for node_id, holds in held.items() if holds]
        voters = replica.raft.configuration.voters
        if sum(holder in voters for holder in (replica.raft.node_id, *holders)) >= majority(len(voters)):
            return holders
        await replica.wait_until(has_new_holder, _DESCRIBE_AGAIN_S)


async def find_holders(
    replica: Replica, index: int, snapshot_id: str, digest: bytes, held: dict[str, bool]
) -> None:
    """Record in `held`, by node id, whether each member has exactly this snapshot.

    A member for which that is not known yet gets no entry.
    """
    exact, newer = replica.peers.snapshot_holders(index, digest)
    held.update(dict.fromkeys(exact, True))

    # A member reports only its newest snapshot. A newer one proves nothing: a member that has installed it
    # from a peer never had this one. So query such a member.
    for node_id in newer:
        member = replica.raft.configuration.member(node_id)
        if node_id in held or member is None:
            continue

        request = replica.env.net.call(
            member.address, "snapshot.describe", [snapshot_id], _DESCRIBE_TIMEOUT_S
        )
        try:
            match await request:
                case {"manifest": bytes() as data}:
                    manifest = manifest_format.decode(data, f"the response of {node_id}")
                    held[node_id] = layout_digest(manifest) == digest
        except NotFound:
            held[node_id] = False
        except NeumannError:
            continue  # The caller tries again until its timeout.


async def pause_writes(
    replica: Replica, owner: str, max_s: float, reason: str, timeout_s: float
) -> PauseReply:
    """Pause client writes for at most `max_s`, replacing any current pause.

    Waits for every reachable member to apply the pause. The reply lists the late members as `laggards`.
    """
    check_leads(replica)
    if not 0 < max_s <= limits.PAUSE_MAX_S:
        raise BadInput(f"a pause of {max_s:g} s", remedy=f"more than 0 and at most {limits.PAUSE_MAX_S:g}")

    until_ns = replica.log_time.next_ns() + int(max_s * _SECOND_NS)
    replaced = replica.state.pause
    index = await replica.proposer.submit_special(Pause(owner, until_ns, reason))
    if replaced is not None and replaced.until_ns > until_ns:
        _log.warning(
            "%s has shortened the pause by %s (reason: %r); writes now resume in %g s",
            owner,
            replaced.owner,
            replaced.reason,
            max_s,
        )

    laggards = await _wait_applied_everywhere(replica, index, timeout_s)
    member_ids = [m.node_id for m in replica.raft.configuration.members]
    return {
        "index": index,
        "until": time_text(replica.env.clock.wall_ns() + int(max_s * _SECOND_NS), 3),
        "applied_by": [node_id for node_id in member_ids if node_id not in laggards],
        "laggards": laggards,
    }


async def resume_writes(replica: Replica) -> ResumeReply:
    """End the pause. Raises RefusedByState if it has already ended."""
    check_leads(replica)
    pause = replica.state.pause
    if pause is None:
        raise RefusedByState(
            "writes are not paused: the pause has expired or was already ended",
            remedy="a copy taken during it may contain later writes: verify it, or pause and copy again",
        )

    index = await replica.proposer.submit_special(Resume("asked"))
    return {"index": index, "unchanged_since": replica.applier.pause_index}


async def restore_point(replica: Replica, name: str) -> RestorePointJson:
    """Name a point in the log. Its segment is sealed, so it can be archived immediately."""
    check_leads(replica)
    if not name or len(name.encode()) > limits.RESTORE_POINT_BYTES_MAX:
        raise BadInput(f"invalid restore point name {name!r:.160}", remedy="1 to 128 bytes")
    if any(known == name for known, _, _ in replica.snapshots.restore_points):
        raise RefusedByState(f"a restore point {name!r} is in the log already", remedy="choose another name")

    term = replica.raft.term
    index = replica.duties.propose_marker(seal=True, name=name)
    await wait_applied(replica, index, term)
    time_ns = next(time for _, at, time in replica.snapshots.restore_points if at == index)
    return {"name": name, "index": index, "time": time_text(time_ns)}


async def wait_applied(replica: Replica, index: int, term: int) -> None:
    """Wait until this node has applied the entry that it created at `index` in `term`."""
    replica.pump()
    await wait_in_term(replica, term, f"entry {index}", lambda: replica.applier.applied_index >= index)
    check_term(replica, term, f"entry {index}")


async def wait_in_term(
    replica: Replica, term: int, what: str, condition: Condition, timeout_s: float | None = None
) -> bool:
    """Wait for the condition, and return False on timeout.

    Raises OutcomeUnknown about `what` if this node stops leading in `term` first.
    """

    def holds() -> bool:
        if condition():
            return True
        check_term(replica, term, what)
        return False

    return await replica.wait_until(holds, timeout_s)


async def _wait_applied_everywhere(replica: Replica, index: int, timeout_s: float) -> list[str]:
    """Wait until the reachable members have applied `index` and finished their background work.

    Returns the members that have not reported this in time, including unreachable ones.
    """
    others = [m.node_id for m in replica.raft.configuration.members if m.node_id != replica.identity.node_id]
    silent_ns = 3 * replica.config.raft.election_timeout_ms * 1_000_000

    def is_late(node_id: str) -> bool:
        state = replica.peers.states.get(node_id)
        return state is None or state.status.applied_index < index or state.status.busy

    def is_heard(node_id: str) -> bool:
        state = replica.peers.states.get(node_id)
        return state is not None and replica.env.clock.monotonic_ns() - state.heard_ns < silent_ns

    def is_settled() -> bool:
        return not replica.snapshots.is_busy and not any(is_late(peer) and is_heard(peer) for peer in others)

    await replica.wait_until(is_settled, min(timeout_s, _LAGGARD_WAIT_S))
    late = list(filter(is_late, others))
    return [replica.identity.node_id, *late] if replica.snapshots.is_busy else late


def check_leads(replica: Replica) -> None:
    """Raise Unavailable unless this node leads a timeline that has not been fenced."""
    if (ended := replica.timeline_error()) is not None:
        raise ended
    if not replica.leads:
        raise Unavailable("this node is not the leader", remedy="try again: a leader is being found")


def check_term(replica: Replica, term: int, what: str) -> None:
    """Raise OutcomeUnknown about `what` if this node has stopped leading in `term`.

    Even if it leads again in a later term, another entry may have replaced the one that it proposed.
    """
    if not replica.leads or replica.raft.term != term:
        why = str(replica.failure or replica.raft.step_down_reason)
        raise OutcomeUnknown(
            f"this node stopped leading while {what} was in flight{': ' + why if why else ''}",
            remedy="check neumann-admin status, then try again",
        )


# --- the archive --------------------------------------------------------------------------------------


async def archive_flush(replica: Replica, timeout_s: float) -> ArchiveFlushReply:
    """Seal the open segment and wait until it is archived."""
    await _ensure_archiving(replica, timeout_s)
    term = replica.raft.term
    index = replica.duties.propose_marker(seal=True)
    await wait_applied(replica, index, term)
    await _wait_archived(replica, index, term, timeout_s)
    return {"sealed": index, "archived_through": replica.state.archiving.through}


async def archive_check(replica: Replica, timeout_s: float, *, begin: bool) -> ArchiveCheckReply:
    """Create a restore point, seal its segment, and wait until the segment is archived.

    The leader only knows the exit code of archive_command. So the reply names the `file`, for a caller that
    can read the archive to inspect.

    `begin` releases held archiving: a cluster that was restored from another cluster's backup archives
    nothing until then.
    """
    check_leads(replica)
    if begin and replica.config.archives:
        replica.archiving.archiver.begin()
    await _ensure_archiving(replica, timeout_s)

    term = replica.raft.term
    point = await restore_point(replica, f"archive-check-{time_text(replica.env.clock.wall_ns())}")
    index = point["index"]
    first = replica.wal.segment_at(index).first_index
    await _wait_archived(replica, index, term, timeout_s)
    return {
        **point,
        "file": names.segment_name(replica.identity.timeline, first),
        "cluster_id": replica.identity.cluster_id.hex(),
        "archived_through": replica.state.archiving.through,
    }


async def name_restore_point(replica: Replica, name: str, wait_s: float) -> RestorePointReply:
    """Create a restore point and, if the cluster archives, wait up to `wait_s` for the archive.

    The reply's `archived` tells whether the archive has the restore point.
    """
    point = await restore_point(replica, name)
    index = point["index"]
    term = replica.raft.term
    state = replica.state
    if wait_s > 0 and replica.config.archives and not replica.archiving.archiver.is_held:
        what = f"the archiving of restore point {name}"
        await wait_in_term(replica, term, what, lambda: state.archiving.through >= index, wait_s)

    is_archived = state.archiving.through >= index > replica.archiving.archiver.given_up_through
    return {**point, "archived": state.archiving.on and is_archived}


async def wait_protected(replica: Replica, index: int) -> WaitProtectedReply:
    """Wait briefly until the repository has the log through `index`; 0 means all acknowledged writes.

    This is one step of a client's polling loop. While the reply's `problem` is not empty, the client repeats
    the call with the returned `index`, on any leader. A `remedy` in the reply means that waiting will not
    help; clients before release 0.6.0 ignore it.
    """
    check_leads(replica)
    if not replica.config.archives:
        raise RefusedByState(
            f"nothing protects this store: {replica.identity.node_id} leads it, and has no repository",
            remedy="pass protect to neumann.open, or set [backup] protect on every node",
        )
    if replica.archiving.archiver.is_held:
        raise RefusedByState(f"archiving is held: {HELD}", remedy=HELD_REMEDY)

    is_first_step = not index
    index = index or await replica.reader.read_index()
    check_leads(replica)

    # Every step requests the upload, because the previous one may have reached another leader.
    replica.request_upload(index)
    protector = None if replica.config.wal.archive_command else replica.protector
    if is_first_step and protector is not None:
        await protector.refresh(index)

    def is_over() -> bool:
        if not replica.leads or not _why_unprotected(replica, index):
            return True
        # A later step takes its full time, or a client that ignores `remedy` would repeat it without a pause.
        return is_first_step and protector is not None and protector.is_in_conflict()

    await replica.wait_until(is_over, _PROTECTED_WAIT_S)
    check_leads(replica)

    problem = _why_unprotected(replica, index)
    conflict = None
    if problem and protector is not None and (is_first_step or protector.is_in_conflict()):
        conflict = await protector.look_for_conflict()
    if conflict is not None:
        return {"index": index, "problem": conflict.cause, "remedy": conflict.remedy}
    return {"index": index, "problem": problem}


def _why_unprotected(replica: Replica, index: int) -> str:
    """Return why a restore would not reach this index, or "" if it would.

    Raises ArchiveGap if a leader with an archive_command has skipped the entry.
    """
    pending = f"the upload of index {index} has not finished"
    archiver = replica.archiving.archiver
    if replica.config.wal.archive_command:
        if archiver.given_up_through >= index:
            raise ArchiveGap(f"entry {index} is not in the archive: the leader has skipped it")
        return "" if replica.state.archiving.through >= index else archiver.status.last_error or pending
    return replica.protector.unprotected(index) if replica.protector is not None else pending


async def archive_stop(replica: Replica, reason: str) -> ArchiveStopReply:
    """End archiving with a `Break` entry that records the reason.

    From then on, the log is no longer kept for the archive.
    """
    check_leads(replica)
    if not reason or len(reason.encode()) > limits.RESTORE_POINT_BYTES_MAX:
        raise BadInput(f"invalid reason {reason!r:.160}", remedy="give 1 to 128 bytes; the log records them")
    if replica.config.archives:
        raise RefusedByState(
            f"{replica.identity.node_id} is the leader and has an archive_command: archiving would restart "
            "immediately",
            remedy="remove archive_command or protect on each node and run neumann-admin reload, then retry",
        )
    if not replica.state.archiving.on:
        raise RefusedByState("archiving is not on", remedy="nothing is to be stopped")

    index = await replica.proposer.submit_special(Break(0, 0, reason))
    return {"index": index, "archived_through": replica.state.archiving.through, "reason": reason}


async def _wait_archived(replica: Replica, index: int, term: int, timeout_s: float) -> None:
    """Wait until the log records that everything through `index` is archived.

    Raises OutcomeUnknown on timeout, and ArchiveGap if the leader has skipped the entry.
    """
    what = f"the archiving of entry {index}"
    if not await wait_in_term(
        replica, term, what, lambda: replica.state.archiving.through >= index, timeout_s
    ):
        through = replica.state.archiving.through
        attempts = replica.archiving.archiver.status
        why = attempts.last_error or "archive_command has not ended yet"
        raise OutcomeUnknown(
            f"archived through {through} of {index} after {timeout_s:g} s; {why}",
            remedy=attempts.remedy or "it continues; neumann-admin status shows the progress",
        )

    if replica.archiving.archiver.given_up_through >= index:
        raise ArchiveGap(
            f"entry {index} is not in the archive: the leader has skipped it",
            remedy="see neumann-admin status; when archiving works, back up a new snapshot",
        )


async def _ensure_archiving(replica: Replica, timeout_s: float) -> None:
    """Retry a failed archive command immediately, and wait until archiving is on.

    A leader with an archive_command turns it on automatically. Raises RefusedByState if this leader is not
    configured to archive, or if archiving is held.
    """
    check_leads(replica)
    is_on = replica.state.archiving.on
    if not replica.config.archives:
        what = "archiving is paused" if is_on else "archiving is not on"
        raise RefusedByState(
            f"{what}: {replica.identity.node_id} is the leader and has no archive_command",
            remedy="set [wal] archive_command on every node",
        )
    if replica.archiving.archiver.is_held:
        raise RefusedByState(f"archiving is held: {HELD}", remedy=HELD_REMEDY)

    replica.archiving.archiver.retry()
    term = replica.raft.term
    if not await wait_in_term(replica, term, "archiving", lambda: replica.state.archiving.on, timeout_s):
        raise Unavailable("archiving has not started yet", remedy="try again")


# --- the members --------------------------------------------------------------------------------------


def member_list(replica: Replica) -> MembersReply:
    """Return the members as the leader knows them, and the ids of the removed ones."""
    check_leads(replica)
    configuration = replica.raft.configuration
    return {
        "index": replica.raft.configuration_index,
        "members": member_statuses(replica),
        "removed": list(configuration.removed),
        "voters_wanted": voters_configured(replica),
    }


async def member_add(replica: Replica, node_id: str, address: str, *, stays_learner: bool) -> MembersReply:
    """Add a node as a learner. With `stays_learner`, it is not promoted automatically.

    The new member has no storage id yet. It gets that of the node which announces itself from `address`.
    """
    check_leads(replica)
    if not NODE_ID.fullmatch(node_id):
        raise BadInput(f"invalid node id {node_id!r:.80}", remedy='1 to 64 letters, digits, ".", "_", "-"')
    split_address(address)

    locality = None
    if advertises_loopback(replica.config.node):
        locality = await replica.env.net.locate(address)
        # The leadership may have ended during the name lookup.
        check_leads(replica)

    configuration = replica.raft.configuration
    existing = configuration.member(node_id)
    if existing is not None:
        raise _refusal(
            "is_member",
            f"{node_id} is a {existing.role} already, at {existing.address}",
            f"{admin_command('member-remove', node_id)} first, if that node is another one",
        )
    if not replica.config.node.advertise:
        raise _refusal("no_address", f"{node_id} could not reach this node", "restart it with `listen` first")
    for other in configuration.members:
        if other.address == address:
            raise _refusal(
                "address_in_use", f"{address} is the address of {other.node_id}", "each node has its own"
            )
    notes = _check_loopback_leader(replica, node_id, locality) if locality is not None else []

    wanted = configuration.with_member(Member(node_id, b"", address, LEARNER))
    await _change_members(replica, wanted.holding(node_id) if stays_learner else wanted)
    for note in notes:
        _log.warning("%s; %s", note.cause, note.remedy)
    return member_list(replica) | {"notes": [problem_to_json(note) for note in notes]}


def _check_loopback_leader(replica: Replica, node_id: str, locality: Locality) -> list[Problem]:
    """Return the warnings about adding a node while this leader advertises a loopback address.

    `locality` tells where the new node is. A sole member raises RefusedByState for a node on another machine,
    because with a second member it could no longer change its own address.
    """
    if locality in (Locality.LOOPBACK, Locality.THIS_MACHINE):
        return []

    leader = replica.config.node
    cause = (
        f"{leader.id} advertises the loopback address {leader.advertise}, which other machines cannot reach"
    )
    change_address = (
        f"restart {leader.id} with an address that {node_id} can reach in [node] listen, and in `advertise` "
        f'and `peers` if they are set; then add {node_id} again (docs/guides/deploy.md, "Grow a single node")'
    )
    if locality is Locality.OTHER_MACHINE and len(replica.raft.configuration.members) == 1:
        raise _refusal(
            "no_address", f"{node_id} is on another machine, and {cause}", f"first {change_address}"
        )

    remedy = (
        f"if {node_id} is on another machine, first run member-remove for every member but {leader.id}, "
        f"because only a sole member can change its address; {change_address}"
    )
    return [Problem(LISTEN, cause, remedy)]


async def member_promote(replica: Replica, node_id: str) -> MembersReply:
    """Promote a learner that has joined and caught up to voter."""
    check_leads(replica)
    learner = _require_member(replica, node_id)
    if learner.role == VOTER:
        raise _refusal("is_voter", f"{node_id} is a voter already", "neumann-admin member-list")

    if not learner.storage_id:
        remedy = f"start it at {learner.address}: it joins automatically"
        if missing_nodes.has_answered(replica, node_id):
            remedy = "; ".join(missing_nodes.remedies_from_probe(replica, [node_id]))
        raise _refusal("not_joined", f"{node_id} has not joined yet", remedy)

    if not replica.membership.has_caught_up(node_id):
        status = next(status for status in member_statuses(replica) if status["node_id"] == node_id)
        match = status["match"]
        lag = (
            f"lacks {entry_count(replica.raft.last.index - match)}" if match else "has confirmed no entry yet"
        )
        state = "has not been heard" if status["contact_age_s"] is None else lag
        raise Unavailable(f"{node_id} has not caught up: it {state}", remedy="try again; is it running?")

    await _change_members(replica, replica.raft.configuration.with_member(learner._replace(role=VOTER)))
    return member_list(replica)


async def member_remove(replica: Replica, node_id: str) -> MembersReply:
    """Remove a member and record its removal, unless that would leave no responding majority.

    A leader that removes itself leads until the removal is committed.
    """
    check_leads(replica)
    member = _require_member(replica, node_id)
    configuration = replica.raft.configuration
    if member.role == VOTER:
        remaining = [voter for voter in configuration.voters if voter != node_id]
        if not remaining:
            raise _refusal(
                "only_voter",
                f"{node_id} is the only voter: without it there is no cluster",
                "add another node first, or shut this one down permanently",
            )
        heard = [voter for voter in remaining if voter in heard_lately(replica)]
        if len(heard) < majority(len(remaining)):
            raise _refusal(
                "no_majority",
                f"without {node_id} only {len(heard)} of {len(remaining)} voters would be there: no majority",
                "start the voters that are down first, or remove those that are lost",
            )

    await _change_members(replica, configuration.without(node_id))
    return _members_after_removal(replica)


async def leader_transfer(replica: Replica, to: str, timeout_s: float) -> LeaderTransferReply:
    """Make the voter `to` the leader, and wait until it leads."""
    check_leads(replica)
    raft = replica.raft
    own_id = replica.identity.node_id
    if _require_member(replica, to).role != VOTER:
        raise _refusal("is_learner", f"{to} is a learner", f"{admin_command('member-promote', to)} first")

    if to != own_id:
        if to not in heard_lately(replica) or not raft.progress[to].counts:
            raise Unavailable(f"{to} has not been heard lately", remedy="is it running and connected?")
        replica.transfer_to(to)

        def is_decided() -> bool:
            gave_up = raft.role == "leader" and not raft.transferring
            return gave_up or raft.leader not in ("", own_id)

        if not await replica.waiters.until(is_decided, timeout_s):
            raise OutcomeUnknown(
                f"there is no known leader after {timeout_s:g} s; {to} may take over yet",
                remedy="neumann-admin status",
            )
        if raft.leader != to:
            raise Unavailable(f"{to} did not take over; {raft.leader} is the leader", remedy="try again")
    return {"leader": to, "term": raft.term}


def _refusal(reason: str, message: str, remedy: str) -> RefusedByState:
    """Build a refusal. `reason` is a code for programs, which they find in the error's `detail`."""
    return RefusedByState(message, remedy=remedy, detail={"reason": reason})


def _require_member(replica: Replica, node_id: str) -> Member:
    member = replica.raft.configuration.member(node_id)
    if member is None:
        member_ids = ", ".join(m.node_id for m in replica.raft.configuration.members)
        raise NotFound(
            f"{node_id} is not a member; the members are {member_ids}", remedy="neumann-admin member-list"
        )
    return member


def _members_after_removal(replica: Replica) -> MembersReply:
    """Return the members, with fewer details if this node has removed itself and no longer leads."""
    if replica.leads:
        return member_list(replica)

    configuration = replica.raft.configuration
    members: list[MemberJson] = [
        {"node_id": m.node_id, "role": m.role, "address": m.address} for m in configuration.members
    ]
    index = replica.raft.configuration_index
    return {"index": index, "members": members, "removed": list(configuration.removed)}


async def _change_members(replica: Replica, configuration: Configuration) -> None:
    """Propose a configuration and wait until it is committed, even if that ends this node's leadership."""
    raft = replica.raft
    replica.membership.prepare_change()
    term = raft.term
    index = replica.proposer.propose_now(configuration)
    replica.pump()
    await replica.wait_until(lambda: raft.commit_index >= index or raft.term != term or raft.role != "leader")

    if raft.commit_index < index:
        raise OutcomeUnknown(
            "the leader changed while the membership was changed", remedy="neumann-admin member-list"
        )
    # While the term is the same, the committed entry at this index is the one proposed here.
    if raft.term != term and (raft.configuration_index != index or raft.configuration != configuration):
        raise OutcomeUnknown(
            "the membership was changed again concurrently", remedy="neumann-admin member-list"
        )
