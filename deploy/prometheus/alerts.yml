# For `rule_files:` in prometheus.yml. The rules are for one cluster of three nodes with the job `neumann` (scrape.yml).
#
# critical: acknowledged writes may be lost, or clients are refused, and it does not resolve itself.
# warning: one more failure would be critical.
# Each description ends with the section of docs/runbook.md that helps.
groups:
  - name: neumann
    rules:
      # --- service -------------------------------------------------------------------------------
      - alert: NeumannNoLeader
        expr: (max(neumann_is_leader) or vector(0)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: There is no leader, so writes fail
          description: >-
            Start the nodes that are down: two of three elect a leader again. Where the disks of two are
            gone, one can continue alone. Runbook: "A majority is lost".
      - alert: NeumannNotServing
        expr: neumann_serving == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not serve: {{ $labels.reason }}"
          description: >-
            `curl .../health` on it tells what to do. Runbook: "What happened".
      - alert: NeumannDegraded
        expr: max(neumann_cluster_safe) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cluster has been DEGRADED for 15 minutes
          description: >-
            `neumann-admin status` prints the cause and the remedy. Runbook: "Look first".
      - alert: NeumannNodeDown
        expr: up{job="neumann"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: >-
            `systemctl status neumann` there: the last line says why it ended, and what to do. 5 is corruption, or a
            replica that differs from the others. Runbook: "Corrupt files". A node that lost its
            disk is started with an empty one. Runbook: "One disk is lost".
      - alert: NeumannVotersMissing
        expr: max(neumann_members{role="voter"}) < 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has {{ $value }} voters, not 3"
          description: >-
            `neumann-admin member-list`; add the one that is missing, or promote a learner. Runbook:
            "One disk is lost".
      - alert: NeumannPeerBehind
        expr: max by (peer) (neumann_peer_lag_entries) > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} lacks {{ $value }} entries"
          description: >-
            Its disk or its network is slower than the writes. Until it has caught up it is no help if another
            is lost. Runbook: "One disk is lost".
      - alert: NeumannWritesPaused
        expr: max(neumann_writes_paused) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Writes have been paused for more than a quarter of an hour
          description: >-
            A full backup pauses them for seconds, and for ten minutes at most. `neumann-admin resume-writes`
            ends it. Runbook: "What happened".

      - alert: NeumannCertificateEnds
        expr: neumann_certificate_expiry_timestamp_seconds > 0 < time() + 30 * 24 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or an authority above it, expires within 30 days"
          description: >-
            Then no node and no client connects to it. `neumann-admin cert-create` makes new ones; copy them, and
            `neumann-admin reload`. docs/guides/security.md has the steps. Runbook: "What happened".
      - alert: NeumannTokenExpires
        expr: min by (name) (neumann_token_expiry_timestamp_seconds) < time() + 3 * 24 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The token {{ $labels.name }} expires within three days, or has expired"
          description: >-
            Requests with an expired token are denied. Create one of the same name with
            `neumann-admin token-create`, copy the tokens file to every node, run `neumann-admin reload` there, and
            give the new token to its program. If it is no longer needed, remove its line instead.
            Runbook: "What happened".

      # --- backups -------------------------------------------------------------------------------
      - alert: NeumannArchiveBehind
        expr: max(neumann_archive_lag_seconds) > 120
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The oldest write that the archive lacks is {{ $value | humanizeDuration }} old"
          description: >-
            Losing all nodes would lose that much. `neumann-admin status` shows what fails.
            Runbook: "The archive fails".
      - alert: NeumannArchiveUnknown
        expr: absent(neumann_archive_lag_seconds)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No node tells how far the archive reaches
          description: >-
            There is no leader, so the lag is unknown; or no member responds, or Prometheus reaches none.
            `neumann-admin cluster-status` on a node.
            Runbook: "The archive fails".
      - alert: NeumannArchiveBroken
        expr: max(neumann_archive_broken) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The archive has a gap, or its volume is missing
          description: >-
            The latest state may not be restorable. `neumann-admin status` prints the cause and the remedy.
            Runbook: "The archive fails".
      # These alert on the state. The rate of a failure counter falls as the pauses between attempts grow.
      - alert: NeumannProtectionFails
        expr: max(neumann_protection_ok) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Automatic protection has had a problem for five minutes
          description: >-
            `neumann-admin status` prints the cause and the remedy, and neumann_protection_problem names the step.
            Runbook: "The archive fails".
      # The timestamp is 0 if no backup was ever verified, so that fires too.
      - alert: NeumannBackupOld
        expr: >-
          time() - max(neumann_backup_last_verified_timestamp_seconds)
          > 1.5 * max(neumann_backup_interval_seconds > 0)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The verified backup is overdue, or there has never been one
          description: >-
            `neumann-admin status` shows the last backup and the step that fails. Runbook: "The archive fails".
      - alert: NeumannCopyOld
        expr: max(neumann_copy_ok) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The off-site copy is overdue, lacks old writes, or has never run
          description: >-
            `neumann-admin status` shows the cause. Check the job that runs backup-copy and, with
            --backups-only, that backups are taken. Runbook: "What happened".
      - alert: NeumannSnapshotsFail
        expr: increase(neumann_snapshot_failures_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A snapshot failed on {{ $labels.instance }}"
          description: >-
            The log is kept, and grows, until one succeeds; the node's log says what failed. Runbook:
            "What happened".
      - alert: NeumannClockSkew
        expr: max by (peer) (abs(neumann_clock_skew_seconds)) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.peer }} is {{ $value | humanizeDuration }} off"
          description: >-
            A recovery to a time is only as precise as the leader's clock: fix its time service. Runbook:
            "Restore to a point in time".

      # --- corruption ----------------------------------------------------------------------------
      # `increase` misses the first count of a label, because the series begins with it. Hence the rest:
      # a series is new if a successful scrape lacked it an hour ago, or if its process is younger than that.
      - alert: NeumannDamageNotMended
        expr: >-
          increase(neumann_corruption_total{outcome="unrepaired"}[1h]) > 0
          or (neumann_corruption_total{outcome="unrepaired"}
          unless neumann_corruption_total{outcome="unrepaired"} offset 1h
          unless (last_over_time(neumann_corruption_total{outcome="unrepaired"}[1d] offset 1h)
          unless on (job, instance) up offset 1h == 1))
          or (neumann_corruption_total{outcome="unrepaired"}
          and on (job, instance) time() - process_start_time_seconds < 3600)
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a corrupt {{ $labels.kind }} that no peer could repair"
          description: >-
            Reads of it are refused. `neumann-admin verify-checksums` there names the file; when the others
            have it, `neumann-admin rejoin`. Runbook: "Corrupt files".
      - alert: NeumannDamageMended
        expr: >-
          increase(neumann_corruption_total{outcome!="unrepaired"}[1h]) > 0
          or (neumann_corruption_total{outcome!="unrepaired"}
          unless neumann_corruption_total{outcome!="unrepaired"} offset 1h
          unless (last_over_time(neumann_corruption_total{outcome!="unrepaired"}[1d] offset 1h)
          unless on (job, instance) up offset 1h == 1))
          or (neumann_corruption_total{outcome!="unrepaired"}
          and on (job, instance) time() - process_start_time_seconds < 3600)
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a corrupt {{ $labels.kind }}, {{ $labels.outcome }}"
          description: >-
            Nothing is lost, and this disk corrupts files: replace it. Runbook: "Corrupt files",
            "One disk is lost".
      - alert: NeumannVotingFloor
        expr: neumann_voting_floor > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not vote: its log lost what was durable"
          description: >-
            The leader supplies it again, and has not done so yet: start the other nodes. Runbook:
            "Corrupt files".
      - alert: NeumannScrubOld
        expr: time() - neumann_scrub_last_success_timestamp_seconds > 24 * 3600
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not read all its files for more than a day"
          description: >-
            A pass starts every hour and reads no faster than `[store] scrub_bytes_per_s`: is that enough, and not 0?
            Runbook: "Corrupt files".
      - alert: NeumannTimelineConflict
        expr: max(neumann_timeline_conflict) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node of another timeline of this cluster talks to this one
          description: >-
            A node that missed a restore. `/health` of both says which timeline continues, and what to do.
            Runbook: "An old node comes back".

      # --- disk space ----------------------------------------------------------------------------
      - alert: NeumannDiskFull
        expr: neumann_disk_full > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: too little disk space"
          description: >-
            Writes resume when there is disk space. Look at what was set aside (`neumann-admin
            aside-list`), and whether the archive is stalled, which keeps the log. Runbook:
            "The archive fails".
      - alert: NeumannDiskFills
        expr: predict_linear(neumann_disk_free_bytes[6h], 24 * 3600) < 256 * 1024 * 1024
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day"
          description: >-
            Below `[store] disk_free_bytes_min` writes are refused. The log grows while the archive stands
            still. Runbook: "The archive fails".

      # --- indexes -------------------------------------------------------------------------------
      # An index that outgrows the limit is dropped, and the memory falls. The second part keeps the alert on.
      - alert: NeumannIndexesNearLimit
        expr: neumann_index_bytes / neumann_index_limit_bytes > 0.8 or increase(neumann_index_failures_total[30m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The indexes of {{ $labels.instance }} use over 80% of their memory limit, or one has failed"
          description: >-
            `find` and `count` raise TooLarge if their index does not fit. Raise `[limits] index_bytes_max`
            on every node, and restart one node at a time while all others are up. Runbook: "What happened".

      # --- job queues ----------------------------------------------------------------------------
      # Only the leader's counts are used, because a partitioned follower still has jobs that are done.
      - alert: NeumannQueueNotDrained
        expr: max by (queue) (neumann_jobs_oldest_waiting_seconds and on (instance) neumann_is_leader == 1) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job in the queue {{ $labels.queue }} has been waiting for more than 10 minutes"
          description: >-
            The queue has no workers, or they cannot keep up. `neumann-admin jobs` shows how many jobs
            are running. Runbook: "Jobs wait or fail".
      # Failed jobs are kept, so only a rise is news. The series of a queue that was empty can start above
      # zero, which the second part finds.
      - alert: NeumannJobsFailed
        expr: >-
          max by (queue) ((neumann_jobs{state="failed"} > min_over_time(neumann_jobs{state="failed"}[1h])
          or (neumann_jobs{state="failed"} > 0
          unless neumann_jobs{state="failed"} <= last_over_time(neumann_jobs{state="failed"}[1d] offset 1h)))
          and on (instance) neumann_is_leader == 1)
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "A job in the queue {{ $labels.queue }} has failed permanently within the last hour"
          description: >-
            It has used up its attempts, and is kept. `neumann-admin jobs --failed` shows its error.
            Runbook: "Jobs wait or fail".
