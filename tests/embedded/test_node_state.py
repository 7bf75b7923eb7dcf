"""What each end of a node process means for `close` and for a restart, without any process."""

import pytest

from neumann.embedded.control_messages import READY, Attached
from neumann.embedded.node_state import Failure, NodeState
from neumann.error_flags import CLEANUP_AT_EXIT, LAST_UPLOAD_TO, LOST_DIRECTORY
from neumann.errors import StorageFailed, Unavailable

LOST = StorageFailed("deleted", detail={LOST_DIRECTORY: "data"})
CLEANED = StorageFailed("deleted at exit", detail={LOST_DIRECTORY: "data", CLEANUP_AT_EXIT: True})
UPLOAD = Unavailable("not uploaded", detail={LAST_UPLOAD_TO: "backups"})
DISK = StorageFailed("fsync failed")


def after(events: str) -> NodeState:
    """The first word is the kind of application: with `protect`, with an archive command, or a script."""
    kind, *rest = events.split()
    node = NodeState(uploads=kind == "protect", has_settings=kind != "script")
    for event in rest:
        match event:
            case "own" | "other":
                node.attached(Attached(is_own=event == "own"))
            case "more-credentials":
                node.attached(Attached(is_own=False, has_fewer_credentials=True))
            case "ready" | "ready-for-root":
                node.serves(READY, can_restart=event == "ready")
            case "gone":
                node.connecting()
            case "start-fails":
                node.attempt_failed(DISK)
            case "leave":
                node.leaving()
            case "detached" | "detached-for-cleanup":
                node.detached(expects_cleanup=event != "detached")
            case "exit":
                node.exiting()
            case "call":
                node.called()
            case "stopped" | "checked":
                node.stopped(has_checked_upload=event == "checked", is_leaving=False)
            case "closed":
                node.stopped(has_checked_upload=True, is_leaving=True)
            case "upload-fails":
                if node.failed(UPLOAD, is_leaving=False) is Failure.LAST_UPLOAD:
                    node.stopped(has_checked_upload=True, is_leaving=False)
            case "cleaned":
                node.failed(CLEANED, is_leaving=False)
            case _:
                raise AssertionError(event)
    return node


RULES = {
    "a node that serves owes its last upload":
        ("protect own ready", False, True, LOST),
    "a stop before the exit excuses no lost directory":
        ("protect own ready checked", False, False, LOST),
    "after a checked upload at exit the directory may go":
        ("protect own ready exit checked", True, False, None),
    "after an unchecked upload the directory must stay":
        ("protect own ready exit stopped", True, False, LOST),
    "a stop that close requested excuses no lost directory":
        ("protect own ready exit closed", False, False, LOST),
    "a call during the exit needs a restart":
        ("protect own ready exit checked call", False, False, None),
    "a new node process cancels the earlier stop":
        ("protect own ready exit checked other", False, False, LOST),
    "a failed upload at exit is raised and not repeated":
        ("protect own ready exit upload-fails", True, False, UPLOAD),
    "a later upload clears the failure":
        ("protect own ready exit upload-fails own ready checked", True, False, None),
    "an upload that failed with other settings is still due":
        ("protect other ready exit upload-fails", False, True, LOST),
    "an upload that failed before the exit is still due":
        ("protect own ready upload-fails", False, True, LOST),
    "an upload that a dead process missed is still due":
        ("protect own ready exit own", False, True, LOST),
    "the stop of a node that never served does not count":
        ("protect own exit checked", False, False, LOST),
    "a cleanup at exit is not an error":
        ("protect own ready exit cleaned", False, True, None),
    "the exit defers a restart again after its call":
        ("protect own ready exit checked call exit", True, False, None),
    "a checked upload with other settings counts too":
        ("protect other ready exit checked", True, False, None),
    "an application that has detached awaits no stop":
        ("protect own ready leave detached", False, False, LOST),
    "a cleanup that was expected on detaching is not an error":
        ("protect own ready leave detached-for-cleanup", False, False, None),
    "a failed restart ends the wait":
        ("protect own ready gone start-fails", False, False, LOST),
    "an application with more credentials restarts first":
        ("protect more-credentials ready gone", True, True, LOST),
    "an application that cannot restart the node awaits no stop":
        ("protect other ready-for-root", False, False, LOST),
    "its own archive command is not repeated at exit":
        ("command own ready exit stopped", True, False, LOST),
    "another application's archive command is tried again":
        ("command other ready exit stopped", False, False, LOST),
    "a script cannot rely on a checked upload":
        ("script other ready exit checked", True, False, LOST),
}  # fmt: skip


@pytest.mark.parametrize(
    ("events", "defers_start", "awaits_stop", "error_without_directory"), RULES.values(), ids=list(RULES)
)
def test_the_end_of_a_node_process(events, defers_start, awaits_stop, error_without_directory):
    node = after(events)
    assert (node.defers_start, node.awaits_stop) == (defers_start, awaits_stop)
    assert node.final_error(LOST) is error_without_directory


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
    node = after(events)
    assert node.restarts_for_upload == restarts_for_upload
    node.ended("data")
    error = node.final_error(None)
    assert (error and type(error)) is raised


@pytest.mark.parametrize(
    ("events", "error", "meaning"),
    [
        ("protect own ready leave", LOST, Failure.LOST_DIRECTORY),
        ("protect own", DISK, Failure.OWN),
        ("protect other", DISK, Failure.OTHER_START),
        ("protect other ready leave", UPLOAD, Failure.OWN),
        ("protect own ready exit", UPLOAD, Failure.LAST_UPLOAD),
        ("protect own ready exit", DISK, Failure.RESTARTABLE),
        ("protect other ready exit", UPLOAD, Failure.RESTARTABLE),
        ("protect own ready", UPLOAD, Failure.RESTARTABLE),
    ],
)
def test_what_a_failure_means(events, error, meaning):
    assert after(events).failed(error, is_leaving="leave" in events) is meaning
