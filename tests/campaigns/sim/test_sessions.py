"""The simulation really retries commands, and finds bugs that are planted in the handling of sessions.

A client numbers the commands of its session with serials. Each node keeps their responses, as (index,
outcome), in a session table (`Sessions`), so that a retried command is applied only once.

`run_until_failure` simulates clusters under a kind of fault, and fails the test unless one of them raises an
error. "one-way" cuts single directions of links, which causes retries. A Violation comes from the
simulation's checkers.
"""

from typing import Any

import pytest

from neumann.storage.machine.sessions import Sessions
from neumann.storage.store import checkpoint
from neumann.storage.store.compaction import next_manifest
from tests.campaigns.sim.planted import run_until_failure
from tests.sim.checkers.sessions import Sessions as Checker
from tests.sim.checkers.violation import Violation
from tests.sim.scenario import run

pytestmark = pytest.mark.integration


@pytest.mark.release("campaigns")
def test_commands_are_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some commands get more than one response, so the checker has something to compare."""
    checkers: list[Checker] = []
    original_init = Checker.__init__

    def init_and_remember(self: Checker, committed: Any) -> None:
        original_init(self, committed)
        checkers.append(self)

    monkeypatch.setattr(Checker, "__init__", init_and_remember)

    run(seed=2, kinds=("one-way",))

    assert checkers[0].repeats > 10


@pytest.mark.release("planted")
def test_a_table_that_a_restart_forgets(monkeypatch: pytest.MonkeyPatch) -> None:
    def init_without_records(self: Sessions, records: Any = ()) -> None:
        self._table = {}

    monkeypatch.setattr(Sessions, "__init__", init_without_records)

    error = run_until_failure("crash")
    assert isinstance(error, Violation) or "diverged" in str(error)  # the node may notice before the checker


@pytest.mark.release("planted")
def test_a_table_that_a_snapshot_does_not_have(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a node that has restarted is affected: it takes the sessions of retries for expired."""

    def manifest_without_sessions(*arguments: Any) -> Any:
        return next_manifest(*arguments)._replace(sessions=())

    monkeypatch.setattr(checkpoint, "next_manifest", manifest_without_sessions)

    run_until_failure("crash")


@pytest.mark.release("planted")
def test_a_repeat_that_is_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug 32, planted: a repeated command counts as a new one."""
    recall = Sessions.recall

    def forget_answers(self: Sessions, session_id: int, serial: int, index: int) -> Any:
        answer = recall(self, session_id, serial, index)
        is_of_earlier_entry = answer is not None and answer[0] != index
        return None if is_of_earlier_entry else answer

    monkeypatch.setattr(Sessions, "recall", forget_answers)

    assert isinstance(run_until_failure("one-way"), Violation)


@pytest.mark.release("planted")
def test_the_wrong_session_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sessions are evicted in the order of their opening, and not of their last use."""
    recall = Sessions.recall

    def recall_without_reordering(self: Sessions, session_id: int, serial: int, index: int) -> Any:
        order = list(self._table)
        answer = recall(self, session_id, serial, index)
        self._table = {key: self._table[key] for key in order if key in self._table}
        return answer

    monkeypatch.setattr(Sessions, "recall", recall_without_reordering)

    assert isinstance(run_until_failure("one-way"), Violation)


@pytest.mark.release("planted")
def test_a_reply_in_a_pause_that_is_made_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader that refuses writes may answer a retry from its table. That response is checked too."""
    response_to = Sessions.response_to

    def respond_with_wrong_index(self: Sessions, session_id: int, serial: int) -> Any:
        response = response_to(self, session_id, serial)
        if response is None:
            return None
        index, outcome = response
        return index - 1, outcome

    monkeypatch.setattr(Sessions, "response_to", respond_with_wrong_index)

    assert isinstance(run_until_failure("full-disk"), Violation)
