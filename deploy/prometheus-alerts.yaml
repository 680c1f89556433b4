groups:
  - name: verdict
    rules:
      - alert: VerdictInDoubt
        expr: "max(verdict_in_doubt_oldest_seconds) > 60"
        for: 0m
        annotations:
          summary: "A transaction is in doubt for more than a minute. `verdict resource list` shows what it waits for."
      - alert: VerdictDatabaseUnconfigured
        expr: "max by (resource) (verdict_database_unconfigured) > 0"
        for: 0m
        annotations:
          summary: "A node has no connection string for a database. While it leads, no agent settles branches there."
      - alert: VerdictDatabaseUnreachable
        expr: "max by (resource) (verdict_database_unreachable) > 0"
        for: 1m
        annotations:
          summary: "The leader cannot read a database. `verdict resource list` shows why."
      - alert: VerdictDatabaseIdentity
        expr: "max by (resource) (verdict_database_identity_unconfirmed) > 0"
        for: 0m
        annotations:
          summary: "A database was failed over or restored. `verdict doctor` shows the command that confirms it."
      - alert: VerdictLostCommits
        expr: "max by (resource) (verdict_database_lost_commits) > 0"
        for: 0m
        annotations:
          summary: "A database has lost {{ $value }} commits, or may have. `verdict resource losses` lists them."
      - alert: VerdictDatabaseLocks
        expr: "max by (resource) (verdict_database_prepared_oldest_seconds) > 60"
        for: 0m
        annotations:
          summary: "A branch is prepared for more than a minute. `verdict resource list` shows what it waits for."
      - alert: VerdictHeuristicOutcome
        expr: "max(verdict_heuristic_transactions) > 0"
        for: 0m
        annotations:
          summary: "A branch ended against the decision of its transaction. `verdict tx list --heuristic` shows it."
      - alert: VerdictParkedStep
        expr: "max(verdict_parked_steps) > 0"
        for: 0m
        annotations:
          summary: "A step of a saga waits for an operator. `verdict parked list` shows it."
      - alert: VerdictLateHazard
        expr: "max(verdict_late_hazards) > 0"
        for: 0m
        annotations:
          summary: "A branch that was presumed done may have ended against the decision. `verdict audit` names it."
      - alert: VerdictDamagedSection
        expr: "verdict_damaged_sections > 0"
        for: 1m
        annotations:
          summary: "A node cannot read some of its keys or outcomes, and no other node has sent a copy."
      - alert: VerdictPanic
        expr: "verdict_panics_total > 0 unless verdict_panics_total == verdict_panics_total offset 1h"
        for: 0m
        annotations:
          summary: "A task of a node or a relay has panicked. Its log has the message."
      - alert: VerdictLogLinesDropped
        expr: "increase(verdict_log_lines_dropped_total[1h]) > 0"
        for: 0m
        annotations:
          summary: "A node or a relay could not write its log, and has dropped lines."
      - alert: VerdictFrozen
        expr: "max(verdict_frozen_transactions) > 0"
        for: 0m
        annotations:
          summary: "Transactions are frozen after a restore, and may hold locks. `verdict tx thaw` lists them."
      - alert: VerdictBackupBehind
        expr: "verdict_backup_lag_seconds > 5 or up{job=~\"verdict-backup.*\"} == 0"
        for: 1m
        annotations:
          summary: "A following backup is down or behind, so a restore would lose more work. Its log has the cause."
      - alert: VerdictDatabaseBackupMissing
        expr: "max by (resource) (verdict_database_last_dump_timestamp_seconds > verdict_database_last_point_timestamp_seconds or verdict_database_last_point_timestamp_seconds) > 0 < time() - 26 * 3600"
        for: 0m
        annotations:
          summary: "A database has had no dump and no point for 26 hours. The last `verdict point` has printed why."
      - alert: VerdictRestoreOpen
        expr: "max(verdict_restore_open) > 0"
        for: 30m
        annotations:
          summary: "A restore is not closed, so nothing expires. `verdict restore status` shows the next step."
      - alert: VerdictLedgersDiffer
        expr: "max(verdict_differing_ledgers) > 0"
        for: 0m
        annotations:
          summary: "Two nodes have computed different ledgers from the same log. `verdict doctor` names them."
      - alert: VerdictNoLeader
        expr: "max(verdict_has_leader) == 0 or absent(verdict_has_leader)"
        for: 10s
        annotations:
          summary: "No node knows a leader, so nothing commits. `verdict cluster status` shows which nodes are missing."
      - alert: VerdictLeaderChanges
        expr: "max(increase(verdict_leader_changes_total[10m])) > 3.5"
        for: 0m
        annotations:
          summary: "The leadership keeps moving, which interrupts work. `verdict doctor` shows the reason for handovers."
      - alert: VerdictNodeDown
        expr: "up{job=\"verdict\"} == 0"
        for: 1m
        annotations:
          summary: "A node does not answer. If another one is lost as well, nothing commits."
      - alert: VerdictNodeNotServing
        expr: "verdict_serving == 0"
        for: 1m
        annotations:
          summary: "A node runs, but takes no part. Do not stop another one. `verdict doctor` shows the reason."
      - alert: VerdictNodeLate
        expr: "max by (follower) (verdict_follower_late_seconds) > 0"
        for: 1m
        annotations:
          summary: "Node {{ $labels.follower }} stores the leader's entries late or not at all. Do not stop another one."
      - alert: VerdictHistoryStopped
        expr: "verdict_history_stopped > 0"
        for: 1m
        annotations:
          summary: "A node cannot write its history of ended transactions. `verdict doctor` shows the reason."
      - alert: VerdictDiskHangs
        expr: "verdict_disk_wait_seconds > 2.5"
        for: 0m
        annotations:
          summary: "The disk of a node hangs, so the node counts as down. Do not stop another one."
      - alert: VerdictSlowDisk
        expr: "histogram_quantile(0.99, sum by (le, instance) (rate(verdict_sync_seconds_bucket[5m]))) > 0.05"
        for: 5m
        annotations:
          summary: "A node needs more than 50 ms to sync its disk, which delays commits if it leads."
      - alert: VerdictCertificateEnds
        expr: "verdict_certificate_ends_soon == 1"
        for: 0m
        annotations:
          summary: "The certificate of a node expires within 14 days: `verdict certs create` makes a new one."
      - alert: VerdictLimitNearlyReached
        expr: "max by (limit) (verdict_limit_used_ratio) > 0.8"
        for: 1m
        annotations:
          summary: "More than 80 % of a limit are in use. `verdict cluster limits` shows and changes it."
      - alert: VerdictCapacityEnds
        expr: "verdict_capacity_left_seconds > 0 < 21600"
        for: 5m
        annotations:
          summary: "At the present rate, a disk is full or a limit is reached within six hours. `verdict doctor` names it."
      - alert: VerdictDiskFull
        expr: "verdict_capacity_left_seconds{of=\"disk\"} == 0"
        for: 0m
        annotations:
          summary: "The disk of a node is full. New work is refused unless a majority of the nodes has room."
      - alert: VerdictOutboxLate
        expr: "max by (job, lane) (verdict_outbox_oldest_seconds) > 30"
        for: 0m
        annotations:
          summary: "An event is unpublished for more than 30 seconds. `verdict outbox status` shows why its lane stands still."
      - alert: VerdictEventsParked
        expr: "max by (job, lane) (verdict_outbox_parked) > 0"
        for: 10m
        annotations:
          summary: "Events are parked for 10 minutes. `verdict outbox parked` shows why."
      - alert: VerdictEventsLost
        expr: "sum by (job, lane) (increase(verdict_outbox_rewinds_total[1h])) > 0"
        for: 0m
        annotations:
          summary: "A broker has lost events that it had confirmed. The relay's log names the stream."
      - alert: VerdictRelayTakeovers
        expr: "sum by (job, lane) (increase(verdict_outbox_takeovers_total[1h])) > 10"
        for: 0m
        annotations:
          summary: "A lane was taken over more than 10 times in an hour: its relays crash, pause or lose the database."
      - alert: VerdictRelayNotReady
        expr: "verdict_outbox_ready == 0 or up{job=~\"verdict-relay.*\"} == 0"
        for: 1m
        annotations:
          summary: "A relay is down, or cannot use its database or broker. Its log has the cause."
      - alert: VerdictMessagesParked
        expr: "max by (job, consumer) (verdict_inbox_parked_oldest_seconds) > 600"
        for: 0m
        annotations:
          summary: "A message of a consumer is parked for 10 minutes. `verdict inbox parked` shows why."
