# Alerting rules for Prometheus. Add this file to `rule_files`, and scrape /metrics in a job called `proglog`.
# The server's log has the cause of each condition, and docs/operate/monitoring.md explains them.
groups:
  - name: proglog
    rules:
      - alert: ProglogDown
        expr: up{job="proglog"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      # A server that restarts within seconds is up at nearly every scrape.
      - alert: ProglogCrashLoop
        expr: changes(proglog_start_time_seconds[15m]) >= 3
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} keeps restarting: see its log, and whether it runs out of memory"

      - alert: ProglogDiskFull
        expr: proglog_condition{name="disk_full"} == 1
        labels: { severity: critical }
        annotations:
          summary: "Streams on {{ $labels.instance }} refuse appends: delete streams, or enlarge the disk"

      - alert: ProglogInodesFull
        expr: proglog_condition{name="inodes_full"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot create streams: delete some, or move to a disk with more inodes"

      - alert: ProglogDirectoryReplaced
        expr: proglog_condition{name="directory_replaced"} == 1
        labels: { severity: critical }
        annotations:
          summary: "The directory of {{ $labels.instance }} was moved or replaced: restart the server"

      - alert: ProglogStorageFailing
        expr: proglog_condition{name="storage_failing"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk or the cluster of {{ $labels.instance }} fails: see the server's log"

      - alert: ProglogJournalFailing
        expr: proglog_condition{name="journal_failing"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot empty its journal: see the server's log"

      - alert: ProglogStreamsUnreadable
        expr: proglog_condition{name="streams_unreadable"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot read some streams: see the server's log"

      - alert: ProglogStreamsLost
        expr: proglog_condition{name="streams_lost"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost streams or files: see the server's log"

      - alert: ProglogDamageFound
        expr: increase(proglog_damage_found_total[1h]) > 0 or (proglog_damage_found_total > 0 unless proglog_damage_found_total offset 1h)
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found damage: run proglog verify"

      - alert: ProglogRequestsFail
        expr: rate(proglog_failed_requests_total[5m]) > 0.01 * rate(proglog_request_seconds_count[5m])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Over 1 % of the requests to {{ $labels.instance }} fail"

      # If proglog_removed_streams is high, a shorter --keep-removed frees both.
      - alert: ProglogDiskLow
        expr: proglog_disk_free_bytes < 0.1 * proglog_disk_bytes or proglog_disk_free_bytes < 2 * proglog_disk_reserve_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has less than 10 % of its disk free, or less than twice its reserve"

      - alert: ProglogInodesLow
        expr: proglog_disk_free_inodes < 0.1 * proglog_disk_inodes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has less than 10 % of its inodes free"

      - alert: ProglogLogDropped
        expr: increase(proglog_dropped_log_lines_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Nothing reads the standard error of {{ $labels.instance }} fast enough"
