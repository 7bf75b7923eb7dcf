"""Bugs that the product has had. The campaign must find each of them when it is planted again.

To plant a bug is to patch the source text of a product function for the duration of a run. test_campaign.py
and `scripts/campaign instances --plant NAME` do that.
"""

import contextlib
from typing import NamedTuple

from tests.campaigns.mutations.plant import Mutation, planted


class Fault(NamedTuple):
    """A bug that can be planted.

    Attributes:
        seed: The seed at which the search for a failing run begins.
        rules: The invariants of checker.py, of which some seed must break one.
        patches: The changes to the product that reintroduce the bug.
    """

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
    """Return a patch that replaces the text `old` with `new` in `where`, which is "module:function"."""
    module, _, function = where.partition(":")
    return Mutation(where, f"neumann.{module}", function, old, new)


FAULTS = {
    "cleanup-at-exit-overtakes-the-upload": Fault(
        seed=0,
        rules=("lost",),
        patches=[
            _patch(
                "embedded.closing:upload_before_exit",
                "await node.host.upload_before_exit(is_exiting)",
                "pass",
            )
        ],
    ),
    "protected-on-a-retired-timeline": Fault(
        seed=25,
        rules=("lost",),
        patches=[_patch("backup.standing:standing_of", "timeline)), has_writes=False)", "timeline)))")],
    ),
    "close-trusts-a-parent-that-is-elsewhere": Fault(
        seed=17,
        rules=("lost",),
        patches=[
            _patch(
                "node.protection.repository_probe:_ancestors_reach",
                "    while len(",
                "    return len(history.records) > 1\n    while len(",
            )
        ],
    ),
    "write-during-a-restore-vanishes": Fault(
        seed=23,
        rules=("lost",),
        patches=[_patch("backup.archive.timelines:conflicts", "= fork.is_marked", "= False")],
    ),
    "two-first-starts-spoil-the-repository": Fault(
        seed=1,
        rules=("lost", "refused"),
        patches=[_patch("backup.archive.claim:acquire", "return winner", "return own")],
    ),
    "killed-first-start-blocks-all-starts": Fault(
        seed=10,
        rules=("refused",),
        patches=[_patch("backup.archive.claim:unused_history", "if claim.is_first_start", "if False")],
    ),
    "return-after-an-idle-run-blocks-restores": Fault(
        seed=6,
        rules=("refused",),
        patches=[
            _patch(
                "backup.directory_verdict:_is_left_behind",
                "return True",
                "return any(writes_in(archive, EntrySpan(one.timeline)) is Writes.SOME "
                "for one in split.theirs)",
            )
        ],
    ),
    "failed-comparison-revives-an-outdated-directory": Fault(
        seed=15,
        rules=("stale",),
        patches=[
            _patch(
                "node.lifecycle.leftover:compare",
                "raise uncompared(env, config, str(error)) from error",
                "return DirectoryVerdict.KEPT",
            )
        ],
    ),
    "rolled-back-directory-is-served": Fault(
        seed=1,
        rules=("stale",),
        patches=[
            _patch(
                "backup.directory_verdict:_judge_on_latest",
                "return DirectoryVerdict.OLD_IMAGE",
                "return DirectoryVerdict.KEPT",
            ),
            _patch("node.lifecycle.start_rules:decide", "facts.overtaken_log()", "None"),
        ],
    ),
    "start-replaces-a-running-instance-that-keeps-writing": Fault(
        seed=0,
        rules=("two writers",),
        patches=[
            _patch("node.protection.writer_decision:is_free", "return found.is_closed", "return True"),
            _patch("node.protection.one_writer:WriterGuard.refusal", "if self._settings is None", "if True"),
        ],
    ),
    "stray-copy-replaces-production": Fault(
        seed=27,
        rules=("replaced",),
        patches=[_patch("node.protection.rivals:Rivals._decide", "if standing.rivals:", "if False:")],
    ),
    "both-remedies-roll-back-the-store": Fault(
        seed=4,
        rules=("unannounced",),
        patches=[
            _patch("backup.files.retire:_check_retirement", "if not (sharing := list(found)):", "if True:")
        ],
    ),
    "one-fast-clock-blocks-restores": Fault(
        seed=11,
        rules=("lost", "refused"),
        patches=[
            _patch(
                "backup.restore.destination:_refuse_slow_clock",
                " and has_several_members(catalog, path)",
                "",
            )
        ],
    ),
    "time-in-a-pause-is-refused": Fault(
        seed=2,
        rules=("window",),
        patches=[_patch("backup.archive.timelines:next_run", "and fork.is_marked", "and False")],
    ),
    "token-outlives-its-time-without-a-volume": Fault(
        seed=0,
        rules=("expiry",),
        patches=[_patch("format.history:History.undone_ns", " and not record.is_automatic", "")],
    ),
}
