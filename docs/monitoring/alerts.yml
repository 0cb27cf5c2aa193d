# Prometheus alerting rules. List this file in `rule_files`.
groups:
  - name: smalti
    rules:
      - alert: SmaltiAllNodesAreDown
        # `up` would also match the jobs of other software, and is absent once service discovery has
        # removed the targets. After removing a job deliberately, silence this alert for a day.
        expr: count by (job) (count_over_time(smalti_node_info[1d])) unless on (job) smalti_node_info
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "No node of job {{ $labels.job }} can be scraped"
          description: "All nodes are down or unreachable, so no other Smalti alert can fire."
      - alert: SmaltiGroupIsUnavailable
        expr: max by (job, group) (smalti_group_ready) == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Group {{ $labels.group }} cannot serve on any node"
          description: >-
            Reason:{{ range printf "count by (reason) (smalti_group_unavailable{job=%q,group=%q})" $labels.job $labels.group | query }}
            {{ .Labels.reason }}{{ end }}.
            `smalti inspect` reports the affected nodes and the remedy.
      - alert: SmaltiMemberNeedsOperator
        expr: smalti_group_unavailable{reason=~"stopped|disk_stalled|conflict|passive"}
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Group {{ $labels.group }} cannot serve on {{ $labels.instance }}: {{ $labels.reason }}"
          description: "`smalti inspect` reports the remedy."
      - alert: SmaltiMemberIsNotReady
        expr: smalti_group_ready == 0
        for: 2m
        labels:
          severity: warn
        annotations:
          summary: "Group {{ $labels.group }} has not been ready on {{ $labels.instance }} for 2 minutes"
      - alert: SmaltiGroupIsUnderReplicated
        expr: max by (job, group) (smalti_group_under_replicated) == 1
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: "Group {{ $labels.group }} has too few replicas"
          description: "Start the missing node, or open or host the group on another node."
      - alert: SmaltiBootstrapPeerIsUnreachable
        expr: max by (job, peer) (smalti_bootstrap_unreachable_seconds) > 600
        labels:
          severity: warn
        annotations:
          summary: "Bootstrap peer {{ $labels.peer }} has been unreachable for {{ $value | humanizeDuration }}"
          description: "Start it, or remove it from the bootstrap list of every node. New groups require a majority of the list."
      - alert: SmaltiMemberFallsBehind
        expr: max by (job, group) (smalti_group_committed_index offset 1m) - on (job, group) group_right () (smalti_group_applied_index unless smalti_group_passive == 1) > 0
        for: 1m
        labels:
          severity: warn
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $value }} entries of group {{ $labels.group }} that were committed a minute ago"
      - alert: SmaltiLeaderChangesOften
        expr: max by (job, group) (increase(smalti_group_election_seconds_count[10m])) > 3
        labels:
          severity: warn
        annotations:
          summary: "Group {{ $labels.group }} has lost its leader {{ $value }} times in 10 minutes; check for an overloaded machine or network"
      - alert: SmaltiConsumerMissesMessages
        expr: increase(smalti_stream_missed_messages_total[5m]) > 0
        labels:
          severity: warn
        annotations:
          summary: "{{ $labels.instance }} has missed messages of stream {{ $labels.stream }}"
      - alert: SmaltiConsumerGroupHasDeadLetters
        expr: max by (job, group, consumer_group) (smalti_consumer_group_dead_letters) > 0
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} of log {{ $labels.group }} has dead letters"
          description: List them with `smalti log dead-letters`, and requeue or drop them.
      - alert: SmaltiMessageKeepsFailing
        expr: max by (job, group, consumer_group) (smalti_consumer_group_highest_attempt) >= 10
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: "A message of log {{ $labels.group }} keeps failing in consumer group {{ $labels.consumer_group }}"
          description: "`smalti inspect` shows its offset. Repair the workers, or run `smalti log reject`."
      - alert: SmaltiConsumerGroupIsStalled
        expr: |
          min by (job, group, consumer_group) (min_over_time(smalti_consumer_group_lag[15m])) > 0
          and max by (job, group, consumer_group) (
            delta((smalti_log_next_offset - on (job, instance, group) group_right smalti_consumer_group_lag)[15m:1m])
          ) <= 0
        for: 15m
        labels:
          severity: warn
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} of log {{ $labels.group }} completes no messages"
          description: Start or repair its workers, or delete it. The log retains all of its messages.
      - alert: SmaltiClockIsBehind
        expr: smalti_clock_behind_seconds > 0
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} seconds behind the majority of the other nodes"
      - alert: SmaltiDiskIsSlow
        expr: histogram_quantile(0.99, rate(smalti_disk_write_seconds_bucket[5m])) > 0.1
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: "The p99 disk write latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
      - alert: SmaltiDiskIsFillingUp
        # A node keeps free the size of its largest group, so one map fills a half-empty volume. If
        # most of the data is in logs, which need no such headroom, omit the used bytes.
        expr: smalti_disk_free_bytes / smalti_disk_capacity_bytes < 0.25 + smalti_disk_used_bytes / smalti_disk_capacity_bytes
        for: 5m
        labels:
          severity: warn
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the volume of {{ $labels.instance }} is free"
      - alert: SmaltiDiskIsFull
        expr: smalti_disk_full == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} rejects new data because its disk is full"
          description: "See \"A full disk\" in the user guide."
      - alert: SmaltiDiskWasDamaged
        expr: smalti_disk_damage_total > 0 unless smalti_disk_damage_total == smalti_disk_damage_total offset 1h
        labels:
          severity: warn
        annotations:
          summary: "{{ $labels.instance }} has found damaged files; check its disk"
      - alert: SmaltiReplicaHasDiverged
        expr: smalti_group_diverged == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Group {{ $labels.group }} on {{ $labels.instance }} differs from another member"
          description: "See \"Troubleshooting\" in the user guide."
      - alert: SmaltiDamageIsNotRepaired
        expr: smalti_group_damaged == 1
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The data of group {{ $labels.group }} on {{ $labels.instance }} is damaged and was not repaired"
          description: "See \"Corruption\" in the user guide."
