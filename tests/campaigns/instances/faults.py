"""Faults that the product has had. The campaign must find each of them when it is planted again."""

import contextlib
from typing import NamedTuple

from tests.campaigns.mutations.plant import Mutation, planted


class Fault(NamedTuple):
    """With these patches, some seed breaks one of these `rules` of checker.py. Try `seed` first."""

    seed: int
    rules: tuple[str, ...]
    patches: list[Mutation]

    @contextlib.contextmanager
    def planted(self):
        with contextlib.ExitStack() as stack:
            for patch in self.patches:
                stack.enter_context(planted(patch))
            yield


def _patch(where, old, new):
    module, _, function = where.partition(":")
    return Mutation(where, f"neumann.{module}", function, old, new)


FAULTS = {
    "cleanup-at-exit-overtakes-the-upload": Fault(
        0,
        ("lost",),
        [
            _patch(
                "embedded.closing:upload_before_exit",
                "await node.host.upload_before_exit(is_exiting)",
                "pass",
            )
        ],
    ),
    "protected-on-a-retired-timeline": Fault(
        7, ("lost",), [_patch("backup.standing:standing_of", "timeline)), has_writes=False)", "timeline)))")]
    ),
    "close-trusts-a-parent-that-is-elsewhere": Fault(
        17,
        ("lost",),
        [
            _patch(
                "node.protection.probe:_ancestors_reach",
                "    while len(",
                "    return len(history.records) > 1\n    while len(",
            )
        ],
    ),
    "write-during-a-restore-vanishes": Fault(
        20, ("lost",), [_patch("backup.archive.timelines:conflicts", "= fork.is_marked", "= False")]
    ),
    "two-first-starts-spoil-the-repository": Fault(
        11, ("lost",), [_patch("backup.archive.claim:acquire", "return winner", "return own")]
    ),
    "killed-first-start-blocks-all-starts": Fault(
        14,
        ("refused",),
        [_patch("backup.archive.claim:unused_history", "if claim.is_first_start", "if False")],
    ),
    "return-after-an-idle-run-blocks-restores": Fault(
        0,
        ("refused",),
        [
            _patch(
                "backup.standing:_is_left_behind",
                "return True",
                "return any(writes_in(archive, Span(one.timeline)) is Writes.SOME for one in split.theirs)",
            )
        ],
    ),
    "slow-link-revives-an-outdated-directory": Fault(
        0,
        ("stale",),
        [_patch("embedded.leftover:_is_newest", "return timelines", "return True or timelines")],
    ),
    "rolled-back-directory-is-served": Fault(
        1,
        ("stale",),
        [_patch("backup.standing:_standing_on_latest", "return Leftover.OLD_IMAGE", "return Leftover.KEPT")],
    ),
    "stray-copy-replaces-production": Fault(
        3,
        ("replaced",),
        [_patch("node.protection.rivals:Rivals._decide", "if standing.rivals:", "if False:")],
    ),
    "both-remedies-roll-back-the-store": Fault(
        1,
        ("unannounced",),
        [_patch("backup.files.retire:_check_retirement", "if not (sharing := list(found)):", "if True:")],
    ),
    "one-fast-clock-blocks-restores": Fault(
        11,
        ("lost", "refused"),
        [
            _patch(
                "backup.restore.destination:_refuse_slow_clock",
                " and has_several_members(catalog, path)",
                "",
            )
        ],
    ),
    "time-in-a-pause-is-refused": Fault(
        2, ("window",), [_patch("backup.archive.timelines:next_run", "and fork.is_marked", "and False")]
    ),
    "token-outlives-its-time-without-a-volume": Fault(
        0, ("expiry",), [_patch("format.history:History.undone_ns", " and not record.is_automatic", "")]
    ),
}
