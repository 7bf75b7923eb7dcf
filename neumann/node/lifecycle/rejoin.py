"""`rejoin`: a member gives up its state and joins again as new.

Only an operator starts it, and nothing is destroyed: raft/ and store/ go to `aside/`. But the cluster may
need the state of a voter. So `refusal` lets it go only for one of these reasons:

- A peer's leader serves another history, and this node's state is not part of it.
- The leader has a majority of the voters without this node. They are up and have everything that is
  committed.
- The cluster has removed this node (`was_removed`). A peer that has just joined can't confirm that, because
  it may know an older configuration than this node.
- The server is stopped, no peer responds, no other recorded member serves, and this node is not the only
  voter. Then the whole cluster is stopped, as before a restore, and the operator who ran the command has
  stopped it.

A stray peer (`strays`) counts as down for all of these.

**What must hold (R1).** Once the state is set aside, every configuration that is in force or may
come into force has a majority of voters without this node, with every acknowledged frame. No vote is lost:
the old storage never votes again, and the node returns as another storage.

**How it is ensured**, however long the steps take, and whichever node leads meanwhile:

1. The node closes its replica. No peer hears from it before its next start, which has a higher start number.
2. It asks the leader again, because the peers' first reports were true only at that time. It names the
   newest term in which it has responded to any peer, from its vote record.
3. The leader refuses if that term is later than its own. It agrees if no membership change is under way, and
   if a majority of the voters, without this one, was heard just now and has everything that is committed.
   From then on it ignores all messages of this start of the node and of earlier ones, however late they
   arrive (`Raft.retire`).
4. If the leader agrees, the state goes. Otherwise the replica is opened again, and counts again.

**Why later leaders need not know.** A leader promotes, removes and lets go only because of replies from its
own leadership. The node has responded to no peer in a later term than that of the leader it asked, and in
this term it no longer counts. A leader of an earlier term can't be elected or commit any more. So a majority
without this node elected every later leader, and each later change keeps such a majority. If two nodes ask at
the same time, neither counts for the other, with one leader or with two.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from neumann.backup.data_directory import swap
from neumann.backup.data_directory.adopt import read_identity
from neumann.backup.restore.peers import query_peers
from neumann.backup.restore.roster import Roster
from neumann.config import Config
from neumann.env import Disk, Env, Net
from neumann.env.files import is_full, read_file
from neumann.errors import (
    Corrupt,
    DiskFull,
    NeumannError,
    NotFound,
    OutcomeUnknown,
    RefusedByState,
    Unavailable,
)
from neumann.format import node_files
from neumann.format.ids import Incarnation
from neumann.format.names import Paths
from neumann.format.peer_replies import LeaveReply
from neumann.node.discovery import fencing, fencing_advice
from neumann.node.discovery.decision import was_removed
from neumann.node.discovery.formation import Formation, find_roster, recorded_members
from neumann.node.discovery.local_disk import look
from neumann.node.discovery.remedies import remedy_for_two_clusters
from neumann.node.discovery.states import DiskState, PeerReport
from neumann.node.leader_operations import check_leads
from neumann.node.lifecycle.host import Host, failure_of
from neumann.node.lifecycle.starter import Starter
from neumann.node.replica.replica import Replica
from neumann.raft.quorum import majority
from neumann.remedy import admin_command

log = logging.getLogger(__name__)

_REJOIN_AGAIN = "free disk space; the node then joins as new, or runs as before: if it does, rejoin again"
_KEEP_REMEDY = "neumann-admin status on a peer; if the cluster is lost, run neumann-admin restore"
_CONSENT_TIMEOUT_S = 5.0
_MOVED_SILENT_NS = 1_000_000_000
_EVERY_START = (1 << 63) - 1


class Rejoin:
    """Carries out `rejoin` on a running node. It runs on the event loop, and holds `Host.transition`."""

    def __init__(self, host: Host, starter: Starter) -> None:
        self._host = host
        self._starter = starter

    async def run(self) -> str:
        """Set this node's state aside, join as new, and return the id of the directory in `aside/`.

        Raises RefusedByState if the cluster may need the state, and NotFound if there is none. The work
        continues if the caller is cancelled, because the replica may already be closed.
        """
        task = self._host.create_task(self._rejoin())
        try:
            await asyncio.wait([task])  # On Python 3.14, `asyncio.shield` would log a failure twice.
            return task.result()
        except asyncio.CancelledError:
            task.add_done_callback(_log_failure)
            raise

    async def _rejoin(self) -> str:
        host = self._host
        reports = await host.formation.probe_after_wait()
        async with host.transition:
            on_disk = host.state_of(host.replica) if host.replica is not None else host.on_disk
            if not on_disk.has_member_state and on_disk.data is None:
                raise NotFound("this node has no state", remedy="it joins automatically")

            two_clusters = remedy_for_two_clusters(on_disk.history, host.config.node.id, reports)
            for stray in strays(on_disk, reports):
                del reports[stray]
            refused = refusal(on_disk, host.config.node.id, reports, is_stopped=False)
            if refused is not None:
                if host.replica is not None and host.replica.state.ended is not None:
                    refused = _refusal_when_fenced(refused, on_disk, reports, host.formation)
                refused.remedy = two_clusters or refused.remedy
                raise refused

            if host.is_installing:
                raise Unavailable("a snapshot is being installed here", remedy="try again")
            if self._starter.was_full:
                raise DiskFull(host.decision.reason, remedy=host.decision.remedy)

            await self._leave(consenting_leader(on_disk, host.config.node.id, reports))
            return await self._set_aside()

    async def _leave(self, peer: PeerReport | None) -> None:
        """Close the replica, so that no quorum counts on it, and get the leader's final consent.

        `peer` knows that leader, or is None if no consent is needed. After a refusal, the replica is opened
        again.
        """
        host = self._host
        host.wait_because("waiting for the leader to confirm that this node's state can be set aside")
        replica = host.replica
        try:
            await host.close_replica(hand_over=True)
            departure = await host.io_thread.run(
                lambda: departure_of_disk(host.env.disk, host.paths, host.config.node.id)
            )
            await host.read_disk()
        except (NeumannError, OSError) as error:
            raise self._handle_failure(error) from error

        if replica is not None:
            departure = departure.at_least(replica.durability.vote.start_number, replica.raft.term)
        if host.on_disk.moved:
            departure = departure._replace(address=host.config.node.advertise)

        if peer is not None:
            try:
                await request_consent(host.env.net, peer, departure)
            except BaseException:
                self._starter.start_probing()
                raise

    async def _set_aside(self) -> str:
        """Move the state of the closed replica to aside/, start to join, and return the id in aside/."""
        host = self._host
        try:
            host.formation.renew()  # first, because the node may notice only later that its state has gone
            now_ns = host.env.clock.wall_ns()
            aside_id: str = await host.io_thread.run(
                lambda: swap.set_aside(host.env.disk, host.paths, "rejoin", now_ns)
            )
            await host.read_disk()
        except (NeumannError, OSError) as error:
            raise self._handle_failure(error) from error

        log.warning("set aside as %s/%s: this node joins as new", host.paths.aside, aside_id)
        host.wait_because("its state was set aside, and it joins as new")
        self._starter.start_probing()
        return aside_id

    def _handle_failure(self, error: Exception) -> BaseException:
        """Handle a failure after the replica was closed, and return the error to raise.

        After DiskFull the node waits for disk space; then it finishes the rejoin or runs as before. Any other
        error, such as StorageFailed, ends the node.
        """
        if not is_full(error):
            failure = failure_of(error)
            self._host.fail(failure)
            return failure

        self._starter.wait_for_space(error)
        self._starter.start_probing()
        return DiskFull(self._host.decision.reason, remedy=_REJOIN_AGAIN)


def _log_failure(task: asyncio.Task[str]) -> None:
    """Report the error of a rejoin whose caller no longer waits for it."""
    try:
        if not task.cancelled():
            task.result()
    except NeumannError as error:
        log.warning("the rejoin failed after its caller had left: %s", error)


def strays(on_disk: DiskState, reports: Mapping[str, PeerReport]) -> list[str]:
    """Return the peers that are the only voter of another cluster, and do not list this node.

    That happens after a start without `peers`. Their leadership says nothing about whether the other voters
    need this node.
    """
    # If no other voter counts on this node, it may itself be the mistake.
    if on_disk.history is None or not on_disk.has_member_state or on_disk.sole_voter:
        return []
    return [
        node_id
        for node_id, report in reports.items()
        if report.sole_voter and not report.lists_us
        if report.history is not None and report.history.cluster_id != on_disk.history.cluster_id
    ]


def refusal(
    on_disk: DiskState, node_id: str, reports: Mapping[str, PeerReport], *, is_stopped: bool
) -> RefusedByState | None:
    """Return why this node has to keep its state, or None if it may give it up."""
    needed_by = ""
    for report in reports.values():
        if not report.leader or report.leader == node_id or report.history is None or report.ended:
            continue
        if report.history != on_disk.history:
            return None
        if node_id in report.spares:
            return None
        needed_by = report.leader
    if needed_by and was_removed(on_disk, node_id, reports) is not None:
        return None

    if on_disk.sole_voter:
        reason = "only_voter"
        text = f"{node_id} is the only voter of its cluster: its state may be the only one"
    elif needed_by:
        reason = "no_majority"
        text = (
            f"{needed_by} is the leader, and does not know a majority of voters without {node_id} that has "
            "caught up"
        )
    elif reports or not is_stopped:
        reason = "no_other_leader"
        text = f"the cluster of {node_id} has no other leader: its state may be part of the only majority"
    else:
        return None
    return RefusedByState(f"{text}; nothing was changed", remedy=_KEEP_REMEDY, detail={"reason": reason})


def _refusal_when_fenced(
    refused: RefusedByState, on_disk: DiskState, reports: Mapping[str, PeerReport], formation: Formation
) -> RefusedByState:
    """Return the refusal for a fenced node, which names the missing step if its successor is unreachable."""
    steps = fencing_advice.to_reach_successor(formation.unreachable, formation.peers)
    if not steps or on_disk.history is None or fencing.members_beside(on_disk.history, reports):
        return refused

    causes = "; ".join(failure.cause for _, failure in sorted(formation.unreachable.items()))
    rejoin = formation.config.node_flags.add_to(admin_command("rejoin"))
    return RefusedByState(
        f"{formation.config.node.id} is fenced, but cannot reach the timeline that it would join: {causes}; "
        "nothing was changed",
        remedy="; ".join([*steps, rejoin, "if that timeline is lost, /health says how to overturn it"]),
        detail=refused.detail,
    )


def consenting_leader(
    on_disk: DiskState, node_id: str, reports: Mapping[str, PeerReport]
) -> PeerReport | None:
    """Return the report of the peer that knows the leader whose consent is needed, once `refusal` has passed.

    Returns None if no consent is needed: the state is not a member's, another history is served, or the whole
    cluster is stopped.
    """
    leading = [
        report
        for report in reports.values()
        if report.leader not in ("", node_id) and report.history is not None
    ]
    leading = [report for report in leading if not report.ended]  # as in `refusal`
    if not on_disk.has_member_state or any(report.history != on_disk.history for report in leading):
        return None
    return max(leading, key=lambda report: node_id in report.spares, default=None)


class Departure(NamedTuple):
    """A node's request to leave. Its fields are the parameters of the RPC `leave`.

    Attributes:
        storage_id: The id of its disk. It is empty if the node's identity can't be read, and the leader then
            takes the one in the configuration.
        start_number: The newest start of the node that the leader must ignore from now on.
        term: The newest term in which the node has responded.
        address: Where the node runs now, if the configuration has another address for it.
    """

    node_id: str
    storage_id: bytes
    start_number: int
    term: int
    address: str = ""

    def at_least(self, start_number: int, term: int) -> Departure:
        """Return a copy raised to what the process remembers, which can be newer than a corrupt disk."""
        return self._replace(start_number=max(start_number, self.start_number), term=max(term, self.term))


def departure_of_disk(disk: Disk, paths: Paths, node_id: str) -> Departure:
    """Read the departure of a node from its directory. Its replica must be closed.

    If the vote record can't be read, the departure covers every start of the node.
    """
    try:
        storage_id = read_identity(disk, paths).storage_id
    except (FileNotFoundError, NeumannError):
        storage_id = b""
    try:
        _, vote = node_files.decode_vote(read_file(disk, paths.vote), paths.vote)
    except (FileNotFoundError, Corrupt):
        return Departure(node_id, storage_id, _EVERY_START, 0)
    return Departure(node_id, storage_id, vote.start_number, vote.term)


async def with_recorded_peers(env: Env, config: Config) -> Config:
    """Return `config` with the members that the directory records as its `peers`.

    This is for a stopped node whose configuration is unknown. Without any peer to ask, a running cluster
    would count as stopped.
    """
    own = config.node
    paths = Paths(config.node.data_dir)
    on_disk = look(env.disk, paths, own.id)
    if not on_disk.has_member_state or on_disk.sole_voter:
        return config

    cluster_id = on_disk.history.cluster_id if on_disk.history is not None else b""
    peers = recorded_members(env, paths)
    address = peers.pop(own.id, "")

    # Without the identity, `own.id` is only a default, and the leader would retire another member.
    if not peers or not env.disk.exists(paths.identity):
        raise RefusedByState(
            "the cluster may need this node's state, and its name or its peers cannot be read from "
            f"{paths.root}; nothing was changed",
            remedy="give --config FILE with this node's `id` and `peers`",
        )

    # After its consent, the leader would ignore the running original.
    if address and (await query_peers(env.net, Roster({own.id: address}), cluster_id)).serving:
        raise RefusedByState(
            f"{own.id} serves at {address} from another directory than {paths.root}; nothing was changed",
            remedy="check --data-dir; to add a node, start it with an empty directory instead of a copy",
        )

    # The default address would tell the leader that this node has moved there.
    return replace(config, node=replace(own, peers=peers, listen="", advertise=""))


async def request_consent_offline(env: Env, config: Config) -> tuple[str, ...]:
    """Ask the cluster whether this stopped node may give up its state, and return notes for the operator.

    Raises RefusedByState or Unavailable if the node has to keep its state.
    """
    own = config.node
    paths = Paths(config.node.data_dir)
    formation = Formation(env, config, paths, start_number=0)
    try:
        on_disk = look(env.disk, paths, own.id, own.advertise)
        if not on_disk.has_member_state:
            return ()

        cluster_id = on_disk.history.cluster_id if on_disk.history is not None else b""
        roster = await find_roster(env, config)
        responding = await formation.probe_after_wait(roster.addresses)

        peers = dict(formation.peers)
        reports = {node_id: report for node_id, report in responding.items() if node_id in peers}
        for stray in strays(on_disk, reports):
            del reports[stray], peers[stray]
        for node_id, report in responding.items():  # A member outside `peers` counts only if it serves.
            if report.serves and report.history is not None and report.history.cluster_id == cluster_id:
                reports[node_id] = report

        refused = refusal(on_disk, own.id, reports, is_stopped=True)
        if refused is not None:
            if any(report.ended and report.history == on_disk.history for report in reports.values()):
                refused = _refusal_when_fenced(refused, on_disk, reports, formation)
            raise refused
        if not reports:
            await _refuse_unless_all_down(env.net, peers)

        peer = consenting_leader(on_disk, own.id, reports)
        if peer is not None:
            departure = departure_of_disk(env.disk, paths, own.id)
            await request_consent(
                env.net, peer, departure._replace(address=own.advertise if on_disk.moved else "")
            )
        return roster.notes
    finally:
        formation.close()


async def _refuse_unless_all_down(net: Net, peers: Mapping[str, str]) -> None:
    """Raise RefusedByState if a peer runs although it gave no report, as with other certificates."""
    replies = await query_peers(net, Roster(peers), b"")
    if running := replies.denying or sorted(peers.keys() - replies.silent):
        raise RefusedByState(
            f"the cluster may need this node's state: no report from {', '.join(running)}, which is running; "
            "nothing was changed",
            remedy="correct `peers` and the TLS settings in this node's configuration (--config FILE), "
            "or stop the whole cluster",
        )


async def request_consent(net: Net, peer: PeerReport, departure: Departure) -> None:
    """Ask the leader that `peer` knows for its consent.

    Raises RefusedByState or Unavailable if the node has to keep its state.
    """
    # A leader of the first release does not know the last field.
    params = [*departure] if departure.address else [*departure[:-1]]
    try:
        response: LeaveReply = await net.call(peer.leader_address, "leave", params, _CONSENT_TIMEOUT_S)
    except (Unavailable, OutcomeUnknown) as error:
        raise Unavailable(
            f"{peer.leader} did not confirm that this node's state can be set aside: {error.message}; "
            "nothing was changed",
            remedy="try again",
        ) from error

    match response:
        case {"text": ""}:
            return
        case {"text": str() as text}:
            raise RefusedByState(
                f"{peer.leader} is the leader, and {text}; nothing was changed", remedy="try again"
            )
    raise Unavailable(f"{peer.leader} sent an invalid response to leave", remedy="try again")


async def respond_to_departure(replica: Replica, departure: Departure) -> LeaveReply:
    """As the leader, consent to a departure or refuse it. `text` is "" for consent, or else the objection."""
    check_leads(replica)
    raft = replica.raft
    node_id = departure.node_id
    member = raft.configuration.member(node_id)
    storage_id = departure.storage_id or (member.storage_id if member is not None else b"")
    wait_s = replica.config.raft.election_timeout_ms / 2000
    departure = departure._replace(storage_id=storage_id)

    # The objection may pass. Wait no longer than half an election timeout, because this leader may need the
    # departing node in order to continue to lead.
    await replica.wait_until(lambda: not replica.leads or not _objection(replica, departure), wait_s)
    check_leads(replica)
    if text := _objection(replica, departure):
        return {"text": text}

    if departure.address and member is not None:
        await replica.membership.move(member, departure.address)
    raft.retire(node_id, Incarnation(storage_id, departure.start_number))
    return {"text": ""}


def _objection(replica: Replica, departure: Departure) -> str:
    """Return why the node must not leave now, or "". The text continues "X is the leader, and ..."."""
    raft = replica.raft
    if departure.term > raft.term:
        return (
            f"its term {raft.term} is older than {departure.term}, in which {departure.node_id} responded "
            "(neumann-admin leader-transfer begins a new term)"
        )
    if departure.node_id == raft.node_id:
        return "is that node itself"
    if raft.configuration_pending:
        return "a membership change is in progress"

    member = raft.configuration.member(departure.node_id)
    if member is None or member.storage_id != departure.storage_id:
        return ""  # another storage has replaced it, or it was removed: no quorum counts on it
    if departure.address and replica.silent_ns(departure.node_id) < _MOVED_SILENT_NS:
        return (
            f"{departure.node_id} still responds at {member.address}: what is at {departure.address} is a "
            "copy of its disk, and can be deleted"
        )

    voters = raft.configuration.voters
    caught_up = [v for v in voters if v != departure.node_id and replica.membership.has_all(v)]
    if len(caught_up) < majority(len(voters)):
        return (
            f"without {departure.node_id} only {len(caught_up)} of {len(voters)} voters are up "
            "with everything"
        )
    return ""
