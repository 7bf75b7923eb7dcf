"""Limits on what the runbook's lines may cost. Each check returns its measurement as a sentence."""

from __future__ import annotations

import json

from tests.campaigns.runbook import lines
from tests.procedures.drill.stage import DrillFailed
from tests.support.standard_tools import ByHand

COPIES_MAX = 15
"""Eight daily snapshots, the hourly ones within their budget, and the newest three."""


def check_copy(site: ByHand, row_bytes: int) -> str:
    """The first rsync must not take a copy of the rows for each hour."""
    copied_bytes = sum(path.lstat().st_size for path in site.repository.glob("snapshots/*-*/*"))
    measured = f"rsync has copied {copied_bytes / 1e6:.0f} MB, {copied_bytes / row_bytes:.1f} times the rows"
    if not row_bytes <= copied_bytes <= COPIES_MAX * row_bytes:
        raise DrillFailed(f"{measured}; expected 1 to {COPIES_MAX} times")
    return measured


def check_replay(site: ByHand, machine: str, next_write_index: int) -> str:
    """wal-replay must start at the last copied snapshot before its target, which precedes that write."""
    ended = site.run_script(f"{lines.REPLAY} --dry-run --format json", machine)
    if ended.code:
        raise DrillFailed(f"the dry run exited with {ended.code}: {ended.out}{ended.err}")
    entries = json.loads(ended.out)["plan"]["log"]["entries"]
    manifests = site.repository.glob("snapshots/*-*/manifest")
    indexes = (int(path.parent.name.partition("-")[0]) for path in manifests)
    entries_max = next_write_index - max(index for index in indexes if index < next_write_index)
    measured = f"wal-replay replays {entries:,} entries"
    if entries > entries_max:
        raise DrillFailed(f"{measured}, but a copied snapshot is within {entries_max:,} of the target")
    return measured
