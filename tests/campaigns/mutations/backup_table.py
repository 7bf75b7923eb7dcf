"""One-line bugs in backup, retention and protection, each with a test that finds it."""

from __future__ import annotations

from typing import NamedTuple


class Bug(NamedTuple):
    """In `file` below neumann/, `old` becomes `new`. Then `test`, a node id below tests/, must fail."""

    name: str
    file: str
    old: str
    new: str
    test: str


POLICY, EXPIRE, COPY = "backup/retention/policy.py", "backup/expire.py", "backup/copy.py"
SCHEDULE, REPORT = "node/protection/schedule.py", "node/protection/report.py"
PROBE = "node/protection/probe.py"
STREAM, WATCH = "node/protection/stream.py", "node/protection/monitor.py"
EDGES, SIMULATED = "backup/test_boundary_cases.py::", "node/protection/test_simulated.py::"

BUGS = (
    Bug(
        "a pin is ignored on an unverified backup",
        POLICY,
        "if backup.pinned_until_ns > newest_ns:",
        "if backup.verified and backup.pinned_until_ns > newest_ns:",
        EDGES + "test_a_pin_keeps_an_unverified_backup",
    ),
    Bug(
        "the table files of a running backup are kept for an hour instead of a day",
        EXPIRE,
        'now_ns - record["begun_ns"] < DAY_NS',
        'now_ns - record["begun_ns"] < WAIT_NS',
        EDGES + "test_the_table_files_of_a_running_backup_are_kept_for_a_day",
    ),
    Bug(
        "a longer pin is not copied",
        COPY,
        "until_ns > target_ends.get(name, 0)",
        "name not in target_ends",
        EDGES + "test_a_copy_extends_a_pin",
    ),
    Bug(
        "the log is deleted up to an unverified backup",
        POLICY,
        "if first is not None and first.verified else 0",
        "if first is not None else 0",
        EDGES + "test_the_log_is_kept_from_the_start_if_no_earlier_backup_is_verified",
    ),
    Bug(
        "keep_min keeps only one backup",
        POLICY,
        "in verified[: max(1, keep.least)]:",
        "in verified[:1]:",
        EDGES + "test_keep_min_keeps_that_many_verified_backups",
    ),
    Bug(
        "--keep-days does not shorten the days of all backups",
        POLICY,
        "min(config.keep_snapshot_days, config.keep_full_days)",
        "config.keep_snapshot_days",
        EDGES + "test_fewer_days_apply_to_all_backups",
    ),
    Bug(
        "expiry deletes by its first plan, without looking again",
        EXPIRE,
        "_deletable(repository, current, plan, set(",
        "_deletable(repository, current, prepared.plan, set(",
        EDGES + "test_a_pin_during_the_deleting_run_keeps_the_backup",
    ),
    Bug(
        "shared table files are deleted although a manifest is unreadable",
        EXPIRE,
        "if backup.manifest is None and repository.files.exists(",
        "if backup.manifest is None and not repository.files.exists(",
        EDGES + "test_no_shared_table_file_is_deleted_while_a_manifest_is_unreadable",
    ),
    Bug(
        "the oldest check of a backup counts instead of the newest",
        "backup/files/backup_records.py",
        "for check in checks:",
        "for check in reversed(checks):",
        "backup/files/test_corrupt_records.py::test_a_corrupt_check_has_failed_until_a_later_one_passes",
    ),
    Bug(
        "a segment is taken to end one entry early",
        "backup/retention/inventory.py",
        "ends = [index - 1 for other",
        "ends = [index - 2 for other",
        EDGES + "test_a_segment_ends_just_before_the_next_one",
    ),
    Bug(
        "a new backup reuses a table file that is marked as corrupt",
        "backup/upload.py",
        "ref in paths or path in marked:",
        "ref in paths:",
        "backup/test_repair.py::test_a_backup_does_not_reuse_a_file_whose_repair_failed",
    ),
    Bug(
        "a backup with two corrupt files is healed by the repair of one",
        "backup/damage.py",
        ".backups, marked - paths",
        ".backups, frozenset()",
        "backup/test_repair.py::test_a_backup_stays_corrupt_until_all_its_files_are_repaired[plain]",
    ),
    Bug(
        "cleanup after a killed writer deletes a backup that has its manifest",
        "backup/upload.py",
        'if not repository.files.exists(f"{repository.location}/{folder}/{names.MANIFEST}"):',
        'if repository.files.exists(f"{repository.location}/{folder}"):',
        EDGES + "test_a_writer_killed_after_its_manifest_keeps_its_backup",
    ),
    Bug(
        "a copy does not replace a truncated segment",
        "backup/copy_log.py",
        "may_be_partial = target.backend.capabilities.exact_sizes",
        "may_be_partial = not target.backend.capabilities.exact_sizes",
        EDGES + "test_a_copy_replaces_a_truncated_segment",
    ),
    Bug(
        "a copy removes a partial segment that no sealed one covers",
        "backup/copy_log.py",
        "if part_index <= ends[path]:",
        "if part_index <= ends[path] + 1:",
        EDGES + "test_a_copy_keeps_a_partial_segment_that_the_source_has_lost",
    ),
    Bug(
        "deleting a backup removes its manifest but not its record",
        "backup/files/repository.py",
        "self.remove_record(BACKUP, backup.id)",
        "self.remove_record(PIN, backup.id)",
        "backup/files/test_repository.py::test_a_published_snapshot_is_a_backup_wherever_its_tables_lie[directory]",
    ),
    Bug(
        "verification does not compare the digest that the cluster computed",
        "backup/integrity.py",
        "if content != expected:",
        "if content.rows != expected.rows:",
        EDGES + "test_a_backup_with_the_right_row_count_and_another_digest_is_corrupt",
    ),
    Bug(
        "a writer that cannot tell is refused",
        "backup/admission.py",
        "writer.has_log_point(end) is False",
        "not writer.has_log_point(end)",
        EDGES + "test_a_writer_that_has_dropped_the_archived_log_is_admitted",
    ),
    Bug(
        "a backup succeeds although the log in the repository ends before it",
        "backup/take.py",
        "if end < manifest.point.index:",
        "if end < manifest.history.base.index:",
        "backup/test_upload.py::test_a_log_that_ends_before_the_backup_is_reported",
    ),
    Bug(
        "a known loss is excused although latest needs it",
        "backup/findings.py",
        "        if not self.failures:\n",
        "        if self.problems:\n",
        "backup/files/test_losses.py::test_what_latest_needs_fails_until_a_newer_backup_exists",
    ),
    Bug(
        "the lag limit for SAFE is ten times too large",
        REPORT,
        "lag_s is not None and lag_s > limit_s:",
        "lag_s is not None and lag_s > 10 * limit_s:",
        SIMULATED + "test_a_seed",
    ),
    Bug(
        "a base backup that failed its check counts as restorable",
        WATCH,
        "verdict(base.backup)).has_failed:",
        "verdict(base.backup)).has_failed and verdict.check is None:",
        SIMULATED + "test_a_changed_table_file_leads_to_a_backup_that_does_not_share_it",
    ),
    Bug(
        "an overdue backup is never reported",
        REPORT,
        "if 0 < 2 * every_s <= (age_s",
        "if 0 < 2000 * every_s <= (age_s",
        SIMULATED + "test_backups_that_keep_failing_degrade_the_cluster_until_one_succeeds",
    ),
    Bug(
        "the size of the log never causes a backup",
        SCHEDULE,
        "view.findings.log_bytes,",
        "len(view.findings.segments),",
        "node/protection/test_log_size.py::test_the_log_that_makes_a_backup_due",
    ),
    Bug(
        "the leader expires with the default limits",
        "node/protection/helper_jobs.py",
        "keep = limits.for_leader_expiry(repository, config.backup)",
        "keep = Keep()",
        SIMULATED + "test_the_leader_expires_with_the_configured_limits",
    ),
    Bug(
        "a lost last segment is not noticed",
        WATCH,
        "if end < archived or max(findings.segments, default=0) > end else 0",
        "if max(findings.segments, default=0) > end else 0",
        SIMULATED + "test_a_lost_last_segment_is_uploaded_again",
    ),
    Bug(
        "a lost part of the open segment is not replaced",
        STREAM,
        "            self._distrust_parts()\n            self.detach()\n",
        "            pass\n",
        SIMULATED + "test_a_bad_part_is_replaced_by_its_segment",
    ),
    Bug(
        "a backup with only some of its table files is a base",
        PROBE,
        "if all(name in files for name in wanted):",
        "if any(name in files for name in wanted) or not wanted:",
        SIMULATED + "test_a_backup_that_lacks_one_of_its_table_files_is_not_a_base",
    ),
    Bug(
        "the probe trusts its cache for a segment that was rewritten with the same size",
        PROBE,
        "cache[name].stamp != Stamp.of(one)",
        "cache[name].stamp.size != one.size",
        SIMULATED + "test_a_bad_segment_that_the_leader_still_has_is_uploaded_again",
    ),
    Bug(
        "the stream uploads entries that are not committed",
        STREAM,
        "reached = min(commit_index, replica.wal.synced.point.index)",
        "reached = replica.wal.synced.point.index",
        SIMULATED + "test_an_uncommitted_write_is_not_uploaded",
    ),
    Bug(
        "the stream continues the log of a second writer",
        STREAM,
        "replica.wal.end_at(index) != end.last.end:",
        "replica.wal.end_at(index) is None:",
        SIMULATED + "test_a_copy_with_a_log_of_the_same_length_does_not_continue_the_original",
    ),
    Bug(
        "a part that has grown counts as lost, and a truncated one does not",
        STREAM,
        "listed[name] < size",
        "listed[name] > size",
        "node/protection/test_parts.py::test_a_part_that_grows_during_a_probe_is_kept",
    ),
    Bug(
        "a claim beside the remains of a backup counts as unused",
        "backup/archive/claim.py",
        "for folder in _TRACES_OF_BACKUPS)",
        "for folder in _TRACES_OF_BACKUPS[:1])",
        "node/protection/test_claim.py::test_a_claim_beside_any_trace_of_a_backup_is_not_unused",
    ),
    Bug(
        "a backup is written to a repository whose log has vanished",
        "backup/admission.py",
        " or had_log(repository, history.timeline)",
        "",
        "backup/test_unreachable.py::test_no_backup_is_stored_beside_a_log_that_has_vanished",
    ),
    Bug(
        "a full disk keeps the newest snapshot instead of the newest complete one",
        "storage/snapshot/prune.py",
        "{*_essential(newest_first, ages_ns), *in_use}",
        "{*_essential([one._replace(complete=True) for one in newest_first], ages_ns), *in_use}",
        "storage/snapshot/test_prune.py::test_the_newest_complete_one_is_never_spare",
    ),
    Bug(
        "log is dropped although corruption was found during the plan",
        "node/replica/reclaiming/reclaimer.py",
        "if not self._keeps_everything() and (",
        "if (",
        "node/replica/reclaiming/test_reclaimer.py::test_the_log_stays_if_a_pause_or_corruption_begins_during_the_plan",
    ),
    Bug(
        "the snapshots beside the log are not filtered by cluster",
        "backup/restore/sibling_snapshots.py",
        " if snapshot.manifest.history.cluster_id in clusters]",
        "]",
        "backup/restore/test_sibling_snapshots.py::test_a_later_state_of_another_cluster_is_not_recommended",
    ),
)
