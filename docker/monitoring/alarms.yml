# Alarm rules for Prometheus. `critical`: call somebody at once. `warning`: look at it today.
# Each `for` is longer than an election, and than the restart of a node.
groups:
  - name: leeky-raft
    rules:
      # Has a value for each node that knows a leader, and whose state machine has run what was committed a minute ago.
      - record: leeky_raft:serving
        expr: >
          leeky_raft_has_leader == 1 and leeky_raft_state_machine_open == 1
          unless leeky_raft_applied_index < leeky_raft_commit_index offset 1m

      # `absent`: Docker and Kubernetes forget nodes that do not run, and then Prometheus has no targets.
      - alert: LeekyClusterDown
        expr: count by (cluster) (up{job="leeky-raft"}) unless on (cluster) leeky_raft:serving or absent(up{job="leeky-raft"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of the cluster {{ $labels.cluster }} serves.
          description: Start the nodes that do not run. If all run, `raft-client status` says what else to do.

      # The leader refuses an entry that would pass MaxLogBytes, or leave less than 64 MiB of its disk.
      - alert: LeekyNoRoomForWrites
        expr: (leeky_raft_log_bytes > 0.95 * leeky_raft_max_log_bytes or leeky_raft_disk_free_bytes < 2^27) and leeky_raft_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The log or the disk of the leader, {{ $labels.instance }}, is full. Writes are refused, or soon will be.
          description: Free some space on the disk. If the log is full, let your program take snapshots, or raise MaxLogBytes.

      # Followers with full disks still answer heartbeats, so the leader stays, and serves reads.
      - alert: LeekyWritesNotCommitted
        expr: leeky_raft_is_leader == 1 and leeky_raft_commit_index < leeky_raft_last_index offset 1m
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The leader, {{ $labels.instance }}, commits no writes, because too few voters store them.
          description: Start the nodes that do not run, and free some space on full disks. `raft-client status` names them.

      # The file store refuses files long before the log lacks room. Its figures can be a minute old.
      # This rule and the next take the median, because a node that is cut off keeps its old value.
      - alert: LeekyUploadsRefused
        expr: quantile by (cluster) (0.5, defish_uploads_refused) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The file store {{ $labels.cluster }} refuses new files, because too few nodes answer and have room.
          description: Start the missing nodes, delete files, or add a node. `defish status` says which of these helps.

      - alert: LeekyFilesDamaged
        expr: quantile by (cluster) (0.5, defish_damaged_parts) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Some files in the file store {{ $labels.cluster }} have no good copy left.
          description: Keep all disks, and delete nothing. `defish ls --damaged` names the files, and `defish status` says what to do.

      - alert: LeekyDaemonDown
        expr: up{job=~"leeky-(raft|member|defish)"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} does not answer."
          description: Start the node, and stop no other one until then. If it is gone for good, `raft-client leave NODE` takes it out.

      - alert: LeekyNodeDoesNotServe
        expr: up{job="leeky-raft"} == 1 unless leeky_raft:serving and on (cluster) leeky_raft:serving
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but has no leader, or its state machine does not follow the log."
          description: Read the reason at http://{{ $labels.instance }}/readyz and in the log of the node.

      # Such as a missing voter, a slow disk, or a log with 90 % of MaxLogBytes.
      - alert: LeekyStatusHasAlarm
        expr: leeky_raft_alarms > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has an alarm."
          description: Run `raft-client status`, which names the alarm and says what to do.

      # Nodes that were stopped in order give up their votes, and then `status` has no alarm.
      - alert: LeekyTooFewVoters
        expr: max by (cluster) (leeky_raft_voters) < 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cluster {{ $labels.cluster }} has fewer than three voters, so the loss of one stops it.
          description: Start or add nodes until three run. If you want a single node, remove this rule.

      - alert: LeekyDiskNearlyFull
        expr: leeky_raft_disk_free_bytes < 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free.
          description: Free some space, or enlarge the disk. Delete nothing in the data directory.

      # Such a node is never away for long enough to raise LeekyDaemonDown.
      - alert: LeekyNodeRestartsOften
        expr: changes(leeky_raft_boot[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in half an hour."
          description: Read in its log why it ends. If the log gives no reason, look whether the machine lacks memory.

      # The state machine or the file store is started again alone, while `raft` goes on.
      - alert: LeekyStateMachineRestartsOften
        expr: changes(leeky_raft_epochs_total[30m]) > 3 and changes(leeky_raft_boot[30m]) == 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has connected to its state machine at least {{ $value }} times in half an hour."
          description: >-
            Read in the node's log why the state machine ends. If it was killed by signal 9, look whether the machine lacks memory.
            If it has not ended, the node keeps falling behind and restoring snapshots: check its disk and its network.

      # A rolling restart of five nodes takes up to five elections.
      - alert: LeekyLeaderChangesOften
        expr: sum by (cluster) (increase(leeky_raft_elections_won_total[15m])) > 10
        labels: {severity: warning}
        annotations:
          summary: The cluster {{ $labels.cluster }} has had more than ten leaders in 15 minutes.
          description: Look for lost packets, slow disks and busy processors. On a slow network, raise ElectTimeoutMin and ElectTimeoutMax.

      - alert: LeekyWritesSlow
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(leeky_raft_put_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 1 % of the writes to the cluster {{ $labels.cluster }} take over a second.
          description: Find the slow stage on the dashboard. `sync` is the disk, `majority` the other nodes, `execute` your program.

      # Less than five minutes: after that time a disk that has failed is tried again, and its warning ends until it fails again.
      - alert: LeekyFileStoreHasAdvice
        expr: max by (cluster) (defish_look) > 0
        for: 4m
        labels: {severity: warning}
        annotations:
          summary: The file store {{ $labels.cluster }} misses a node, has damaged files, or has a disk that fails, is nearly full, or is still being checked.
          description: Run `defish status`, which says what to do.

      - alert: LeekyFileStoreOverloaded
        expr: sum by (cluster, instance) (rate(defish_refused_total{reason=~"transfers|places|kept|descriptors"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The file store at {{ $labels.instance }} has too many clients, and turns some away.
          description: Read the log of the node, which names the callers. Let them transfer fewer files at a time, or use more nodes.

      # The repair begins ten minutes after a node has gone.
      - alert: LeekyCopiesShort
        expr: max by (cluster) (defish_copies_short) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The file store {{ $labels.cluster }} lacks {{ $value }} copies.
          description: Take no machine away. If the number does not fall, start the missing node, or add one with a free disk.
