"""`NodeState` decides what the end of a node process means for `close` and for a restart.

A shared store runs its node in a separate process, to which every application attaches. When it stops, it
sends its remaining writes to the repository: the "last upload". These tests start no process. Each row is a
line of events, which `state_after` explains and replays.
"""

import pytest

from neumann.embedded.control_messages import READY, Attached
from neumann.embedded.node_state import NodeFailure, NodeState
from neumann.error_flags import CLEANUP_AT_EXIT, LAST_UPLOAD_TO, LOST_DIRECTORY
from neumann.errors import StorageFailed, Unavailable

DIRECTORY_LOST = StorageFailed("deleted", detail={LOST_DIRECTORY: "data"})
DELETED_AT_EXIT = StorageFailed("deleted at exit", detail={LOST_DIRECTORY: "data", CLEANUP_AT_EXIT: True})
UPLOAD_FAILED = Unavailable("not uploaded", detail={LAST_UPLOAD_TO: "backups"})
DISK_FAILED = StorageFailed("fsync failed")


def state_after(events: str) -> NodeState:
    """Replay the events, which are separated by spaces.

    The first word is the kind of application: with `protect`, with an archive command, or a script.
    """
    kind, *rest = events.split()
    node = NodeState(uploads=kind == "protect", has_settings=kind != "script")
    for event in rest:
        match event:
            # The application attaches to a node process that has its own settings, or another's.
            case "own" | "other":
                node.attached(Attached(is_own=event == "own"))
            case "more-credentials":  # The node process has more credentials than this application.
                node.attached(Attached(is_own=False, has_fewer_credentials=True))
            case "ready" | "ready-for-root":  # The node serves. Root may not restart it.
                node.serves(READY, can_restart=event == "ready")
            case "gone":  # The connection to the node process is lost.
                node.connecting()
            case "start-fails":
                node.attempt_failed(DISK_FAILED)
            case "leave":  # `close` begins.
                node.leaving()
            case "detached" | "detached-for-cleanup":  # The node keeps running for others.
                node.detached(expects_cleanup=event != "detached")
            case "exit":  # The application begins to exit.
                node.exiting()
            case "call":  # The application calls the store.
                node.called()
            case "stopped" | "checked":  # The node stops, without or with a check of its upload.
                node.stopped(has_checked_upload=event == "checked", is_leaving=False)
            case "closed":  # The node stops because of `close`.
                node.stopped(has_checked_upload=True, is_leaving=True)
            case "upload-fails":
                if node.failed(UPLOAD_FAILED, is_leaving=False) is NodeFailure.LAST_UPLOAD:
                    node.stopped(has_checked_upload=True, is_leaving=False)
            case "cleaned":  # An exit handler has deleted the directory.
                node.failed(DELETED_AT_EXIT, is_leaving=False)
            case _:
                raise AssertionError(event)
    return node


def rule(name, events, *, defers_start=False, awaits_stop=False, raises):
    """Return a row of the table below.

    Args:
        defers_start: The application leaves a restart to the others for a while.
        awaits_stop: The node has served, and neither its orderly stop nor a failure is known.
        raises: What `close` raises if the data directory is gone by then.
    """
    return pytest.param(events, defers_start, awaits_stop, raises, id=name)


RULES = [
    rule("a node that serves owes its last upload",
         "protect own ready", awaits_stop=True, raises=DIRECTORY_LOST),
    rule("a stop before the exit excuses no lost directory",
         "protect own ready checked", raises=DIRECTORY_LOST),
    rule("after a checked upload at exit the directory may go",
         "protect own ready exit checked", defers_start=True, raises=None),
    rule("after an unchecked upload the directory must stay",
         "protect own ready exit stopped", defers_start=True, raises=DIRECTORY_LOST),
    rule("a stop that close requested excuses no lost directory",
         "protect own ready exit closed", raises=DIRECTORY_LOST),
    rule("a call during the exit needs a restart",
         "protect own ready exit checked call", raises=None),
    rule("a new node process cancels the earlier stop",
         "protect own ready exit checked other", raises=DIRECTORY_LOST),
    rule("a failed upload at exit is raised and not repeated",
         "protect own ready exit upload-fails", defers_start=True, raises=UPLOAD_FAILED),
    rule("a later upload clears the failure",
         "protect own ready exit upload-fails own ready checked", defers_start=True, raises=None),
    rule("an upload that failed with other settings is still due",
         "protect other ready exit upload-fails", awaits_stop=True, raises=DIRECTORY_LOST),
    rule("an upload that failed before the exit is still due",
         "protect own ready upload-fails", awaits_stop=True, raises=DIRECTORY_LOST),
    rule("an upload that a dead process missed is still due",
         "protect own ready exit own", awaits_stop=True, raises=DIRECTORY_LOST),
    rule("the stop of a node that never served does not count",
         "protect own exit checked", raises=DIRECTORY_LOST),
    rule("a cleanup at exit is not an error",
         "protect own ready exit cleaned", awaits_stop=True, raises=None),
    rule("the exit defers a restart again after its call",
         "protect own ready exit checked call exit", defers_start=True, raises=None),
    rule("a checked upload with other settings counts too",
         "protect other ready exit checked", defers_start=True, raises=None),
    rule("an application that has detached awaits no stop",
         "protect own ready leave detached", raises=DIRECTORY_LOST),
    rule("a cleanup that was expected on detaching is not an error",
         "protect own ready leave detached-for-cleanup", raises=None),
    rule("a failed restart ends the wait",
         "protect own ready gone start-fails", raises=DIRECTORY_LOST),
    rule("an application with more credentials restarts first",
         "protect more-credentials ready gone", defers_start=True, awaits_stop=True, raises=DIRECTORY_LOST),
    rule("an application that cannot restart the node awaits no stop",
         "protect other ready-for-root", raises=DIRECTORY_LOST),
    rule("its own archive command is not repeated at exit",
         "command own ready exit stopped", defers_start=True, raises=DIRECTORY_LOST),
    rule("another application's archive command is tried again",
         "command other ready exit stopped", raises=DIRECTORY_LOST),
    rule("a script cannot rely on a checked upload",
         "script other ready exit checked", defers_start=True, raises=DIRECTORY_LOST),
]  # fmt: skip


@pytest.mark.parametrize(("events", "defers_start", "awaits_stop", "error_without_directory"), RULES)
def test_the_end_of_a_node_process(events, defers_start, awaits_stop, error_without_directory):
    node = state_after(events)

    assert node.defers_start == defers_start
    assert node.awaits_stop == awaits_stop
    assert node.final_error(DIRECTORY_LOST) is error_without_directory


@pytest.mark.parametrize(
    ("events", "restarts_for_upload", "raised"),
    [
        ("protect own ready leave closed", False, None),
        ("protect own ready leave", False, Unavailable),
        ("protect own ready gone", True, Unavailable),
        ("protect own ready gone own", True, Unavailable),
        ("protect own ready checked gone", False, None),
        ("protect own ready gone start-fails", False, StorageFailed),
        ("protect own ready gone start-fails leave", True, Unavailable),
        ("protect own ready gone start-fails own ready closed", False, None),
        ("protect own ready exit upload-fails gone own", False, Unavailable),
        ("command own ready gone", False, None),
        ("command own ready gone start-fails leave", False, None),
    ],
)
def test_what_close_raises_if_nothing_else_happens(events, restarts_for_upload, raised):
    node = state_after(events)
    assert node.restarts_for_upload == restarts_for_upload

    node.ended("data")
    error = node.final_error(None)
    assert (error and type(error)) is raised


@pytest.mark.parametrize(
    ("events", "error", "meaning"),
    [
        ("protect own ready leave", DIRECTORY_LOST, NodeFailure.LOST_DIRECTORY),
        ("protect own", DISK_FAILED, NodeFailure.OWN),
        ("protect other", DISK_FAILED, NodeFailure.OTHER_START),
        ("protect other ready leave", UPLOAD_FAILED, NodeFailure.OWN),
        ("protect own ready exit", UPLOAD_FAILED, NodeFailure.LAST_UPLOAD),
        ("protect own ready exit", DISK_FAILED, NodeFailure.RESTARTABLE),
        ("protect other ready exit", UPLOAD_FAILED, NodeFailure.RESTARTABLE),
        ("protect own ready", UPLOAD_FAILED, NodeFailure.RESTARTABLE),
    ],
)
def test_what_a_failure_means(events, error, meaning):
    assert state_after(events).failed(error, is_leaving="leave" in events) is meaning
