"""Dead ends of real servers on loopback. Somebody types what /health says, as commands of a shell.

It is a smaller world than simulated.py, with the same kinds of accidents. But here the real command line
takes the words, and its locks, exit codes and files are the real ones.
"""

from __future__ import annotations

import re
import shutil
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from random import Random

from tests.campaigns.advice.rules import needless_starts
from tests.campaigns.advice.simulated import Outcome
from tests.campaigns.advice.steps import Step, steps
from tests.support.bits import flip
from tests.support.cluster import BIN, Cluster, Ended, Member, run
from tests.support.polling import wait_until
from tests.support.ports import free_ports

SECTIONS = {
    "raft": {"election_timeout_ms": 500, "heartbeat_ms": 100},
    "store": {"disk_free_bytes_min": "1 MiB"},
}
FATES = ("whole", "whole", "off", "lost", "wiped", "wiped", "without raft/", "vote", "identity", "half done")
"""What becomes of a machine. `vote` and `identity`: that file is damaged."""
ROUNDS_MAX = 6
LOOK_S = 1.0
SERVES_S = 12.0
LASTING_S = 20.0
_STARTING = "it starts", ""
_COUNTED = re.compile(r"(\d+) entr(?:y|ies) after index (\d+)")


def lasting(find_faults: Callable[[], list[str]]) -> list[str]:
    """The faults that outlast many probes. A node may not have probed a peer that has just started."""
    deadline = time.monotonic() + LASTING_S
    while (faults := find_faults()) and time.monotonic() < deadline:
        time.sleep(LOOK_S / 4)
    return faults


class RealDeadEnd:
    """One cluster, its disaster, and the person who follows the advice."""

    def __init__(self, seed: int, root: Path) -> None:
        self.random = Random(f"real/{seed}")
        archive = root / "archive"
        sections = dict(SECTIONS)
        if self.random.random() < 0.4:
            (archive / "wal").mkdir(parents=True)
            sections |= {
                "wal": {"archive_command": f"cp %p {archive}/wal/%f", "archive_timeout": 1},
                "backup": {"repo": str(archive)},
            }
        self.sections = sections
        self.cluster = Cluster(root, sections=sections)
        self.fates: dict[str, str] = {}
        self.written: dict[str, int] = {}
        self.refused: list[str] = []
        self.misleading: list[str] = []
        self.counted: list[range] = []
        self.story: list[str] = []

    def run(self) -> Outcome:
        """From the first start to the end."""
        with self.cluster:
            self.cluster.start("--bootstrap")
            self.cluster.wait_voters(3)
            has = self._write()
            self._strike()
            kept = max(has[name] for name, fate in self.fates.items() if fate not in ("lost", "wiped"))
            for member in self.random.sample(self.cluster.members, 3):
                if self.fates[member.id] not in ("off", "lost"):
                    member.start("--bootstrap")
            self._follow()
            for member in self.cluster.members:
                self.fates[member.id] = "whole"
                if not member.is_running():
                    self.story.append(f"{member.id} starts")
                    member.start("--bootstrap")
            serves = self._follow()
            there = self._rows() if serves else set(self.written)
            missing = [
                key
                for key, index in self.written.items()
                if key not in there and index <= kept and not any(index in some for some in self.counted)
            ]
            return self._outcome(serves, len(missing), given_up=len(self.written.keys() - there))

    def _outcome(self, serves: bool, missing: int, given_up: int, *, lost_quorum: bool = False) -> Outcome:
        refused, misleading = tuple(dict.fromkeys(self.refused)), tuple(dict.fromkeys(self.misleading))
        why, story = "" if serves else self._why(), "\n".join(self.story)
        return Outcome(serves, refused, missing, given_up, why, story, lost_quorum, misleading)

    def _why(self) -> str:
        return "; ".join(" ".join(self._said(one)) for one in self.cluster.members)

    # --- before ----------------------------------------------------------------------------------

    def _write(self) -> dict[str, int]:
        """Write rows. Returns up to which index each node has them."""
        self._put(self.random.randrange(5, 30))
        snapshot = self.cluster.leader().must_request("POST", "/admin/snapshot")["index"]
        self.cluster.wait_for(
            lambda status: all(not m.get("lag_entries") for m in status["members"]), "all have everything"
        )
        self.cluster.wait_for(  # the answer came when a majority had it
            lambda _: all(any(m.data.glob(f"store/{snapshot}-*.manifest")) for m in self.cluster.members),
            "all have the snapshot",
        )
        has = dict.fromkeys(("n1", "n2", "n3"), max(self.written.values()))
        if self.random.random() < 0.5:
            early = self.random.choice([m for m in self.cluster.members if m is not self.cluster.leader()])
            early.kill()
            self._put(self.random.randrange(1, 20))
            self.cluster.wait_for(lambda status: status["verdict"] != "DOWN", "two go on")
            time.sleep(0.5)  # the last row has reached both
            has = {name: has[name] if name == early.id else max(self.written.values()) for name in has}
        while not {"whole", "without raft/", "vote", "identity", "half done"}.intersection(
            self.fates.values()
        ):
            self.fates = {name: self.random.choice(FATES) for name in has}
        return {name: snapshot if self.fates[name] == "without raft/" else has[name] for name in has}

    def _put(self, count: int) -> None:
        for _ in range(count):
            key = f"k{len(self.written)}"
            self.written[key] = self.cluster.leader().must_request("PUT", f"/kv/t/{key}", 1)["revision"]

    def _strike(self) -> None:
        for member in self.cluster.members:
            if member.process is not None:
                member.kill()
        self.story.append(f"{self.fates}")
        for member in self.cluster.members:
            fate = self.fates[member.id]
            if fate in ("lost", "wiped"):
                shutil.rmtree(member.data)
                member.data.mkdir()
            elif fate == "without raft/":
                shutil.rmtree(member.data / "raft")
            elif fate in ("vote", "identity"):
                for offset in (20, 4116)[: 2 if fate == "vote" else 1]:
                    flip(member.data / "raft" / fate, offset)
            elif fate == "half done":
                self._half(member)
        if self.random.random() < 0.3:
            self._move(self.random.choice([self.cluster.members, [self.random.choice(self.cluster.members)]]))

    def _half(self, member: Member) -> None:
        """Begin a procedure, and kill it."""
        words = self.random.choice(["rejoin", "init-cluster --bootstrap --new-timeline"])
        after_s = self.random.uniform(0.3, 1.5)
        done = self._shell(f"timeout -s KILL {after_s:.2f} neumann-admin {words} --yes", member)
        self.story.append(f"$ {words}   (on {member.id}, killed after {after_s:.2f} s: {done.code})")

    def _move(self, moved: list[Member]) -> None:
        """Give these another address. If not all move, only their own configuration has it."""
        for member, port in zip(moved, free_ports(len(moved)), strict=True):
            member.address = f"127.0.0.1:{port}"
        for member in moved:
            self._configure(member)
        self.story.append(f"moved: {', '.join(member.id for member in moved)}")

    def _configure(self, member: Member) -> None:
        member.write_config({one.id: one.address for one in self.cluster.members}, self.sections)

    # --- the person ------------------------------------------------------------------------------

    def _said(self, member: Member) -> tuple[str, str]:
        """(reason, remedy) of a node that does not serve, else empty texts. Of one that has ended, its last
        line."""
        if not member.is_running():
            return (member.log.read_text().splitlines()[-1], "") if member.process is not None else ("", "")
        try:
            response = member.request("GET", "/health", timeout_s=5)
        except OSError:
            return _STARTING
        return ("", "") if response.status == 200 else (response.body["error"], response.body["remedy"])

    def _remedies(self, member: Member) -> list[str]:
        """The remedies in the health, the readiness and the status of a node, if it responds."""
        try:
            bodies = [member.request("GET", path).body for path in ("/health", "/health/ready")]
        except OSError:
            return []
        status = member.status()
        return [body.get("remedy", "") for body in (*bodies, status, *status.get("problems", ()))]

    def _needless_starts(self) -> list[str]:
        up, faults = self.cluster.running(), []
        peers = {one.id: tomllib.loads(one.config.read_text())["node"]["peers"] for one in up}
        for member in up:
            status = member.status()
            # A follower passes on the status of its leader, which may have other addresses in `peers`.
            dialled = set(peers[member.id]) & set(peers.get(status.get("leader", ""), peers[member.id]))
            running = [one.id for one in up if f"{one.id}={one.address}" in dialled]
            voters = [one["node_id"] for one in status.get("members", ()) if one["role"] != "learner"]
            faults += needless_starts(self._remedies(member), running, self.fates.keys() - voters)
        return faults

    def _follow(self) -> bool:
        """Type what is said until all that runs serves one timeline."""
        for _ in range(ROUNDS_MAX):
            wait_until(self._all_have_started, "every server responds or has ended", 120, every_s=LOOK_S / 4)
            deadline = time.monotonic() + SERVES_S / 3
            while not self._is_one() and time.monotonic() < deadline:
                time.sleep(LOOK_S / 4)
            self.misleading += lasting(self._needless_starts)
            if self._is_one():
                return True
            waiting = [one for one in self.cluster.members if any(self._said(one))]
            if not waiting:
                continue
            member = self.random.choice(waiting)
            reason, remedy = self._said(member)
            if not remedy and not member.is_running():
                remedy = reason.partition("; ")[2]
            self.story.append(f"{member.id}: {reason}; {remedy}")
            if not self._type(remedy, member) and all(self.fates[n] != "off" for n in self.fates):
                time.sleep(LOOK_S)
        return False

    def _all_have_started(self) -> bool:
        return _STARTING not in map(self._said, self.cluster.members)

    def _is_one(self) -> bool:
        up = self.cluster.running()
        if not up or any(any(self._said(one)) for one in self.cluster.members):
            return False
        return len({one.status().get("timeline", one.id) for one in up}) == 1

    def _holds(self, condition: str) -> bool:
        if (lost := re.fullmatch(r"if (.*) (?:is|are) permanently lost", condition)) is not None:
            return all(self.fates[name] == "lost" for name in lost[1].split(", "))
        return condition == "to accept it"

    def _type(self, line: str, here: Member) -> bool:
        """Type a line. Returns whether there was something to do."""
        for match in _COUNTED.finditer(line):
            self.counted.append(range(int(match[2]) + 1, int(match[2]) + int(match[1]) + 1))
        done = False
        for step in steps(line, here.id, self._holds):
            for name in step.nodes:
                if self.fates[name] != "lost":
                    done = True
                    self._do(step, self.cluster[name])
            if step.action == "start" and step.words:
                self._correct(here, dict(zip(step.nodes, step.words.split(), strict=True)))
        return done

    def _do(self, step: Step, member: Member) -> None:
        if step.action == "start" and not member.is_running():
            member.start("--bootstrap")
        elif step.action == "stop" and member.process is not None:
            member.stop()
        elif step.action == "type":
            yes = "" if step.words.startswith("member-") else " --yes"  # as who is asked answers
            ended = self._shell(f"neumann-admin {step.words}{yes}", member)
            output = (ended.out + ended.err).strip().replace("\n", " | ")
            self.story.append(f"$ neumann-admin {step.words}   (on {member.id}) -> {ended.code}: {output}")
            if ended.code:
                self.refused.append(f"{step.words}: {output}")

    def _correct(self, here: Member, dialled: dict[str, str]) -> None:
        """Put the right addresses into `peers` there."""
        if any(self.cluster[name].address != address for name, address in dialled.items()):
            self.story.append(f"{here.id}: `peers` corrected")
            self._configure(here)
            if here.process is not None:
                here.stop()
            here.start("--bootstrap")

    def _shell(self, line: str, member: Member) -> Ended:
        return run(["bash", "-c", line], {**member.environ, "PATH": f"{BIN}:/usr/bin:/bin"})

    def _rows(self) -> set[str]:
        return {row["key"] for row in self.cluster.leader().must_request("GET", "/kv/t?limit=1000")["rows"]}
