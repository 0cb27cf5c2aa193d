# Tests the alerting rules: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: the loss of all nodes pages, whether or not they remain targets, and that of one does not
    interval: 1m
    input_series:
      - series: smalti_node_info{job="shop", instance="shop-0"}
        values: 1 1 stale
      - series: smalti_node_info{job="shop", instance="shop-1"}
        values: 1+0x9 stale
      - series: up{job="shop", instance="shop-1"}
        values: 1+0x9 0+0x60
      - series: smalti_node_info{job="removed-pods", instance="pod-0"}
        values: 1+0x9 stale
      - series: smalti_node_info{job="restarted", instance="node-0"}
        values: 1+0x10 stale 1+0x60
      - series: up{job="other-software", instance="database"}
        values: 0+0x70
    alert_rule_test:
      - { eval_time: 9m, alertname: SmaltiAllNodesAreDown, exp_alerts: [] }
      - { eval_time: 11m, alertname: SmaltiAllNodesAreDown, exp_alerts: [] }
      - eval_time: 12m
        alertname: SmaltiAllNodesAreDown
        exp_alerts: &all_nodes_are_down
          - exp_labels: { severity: page, job: shop }
            exp_annotations:
              summary: No node of job shop can be scraped
              description: All nodes are down or unreachable, so no other Smalti alert can fire.
          - exp_labels: { severity: page, job: removed-pods }
            exp_annotations:
              summary: No node of job removed-pods can be scraped
              description: All nodes are down or unreachable, so no other Smalti alert can fire.
      - { eval_time: 70m, alertname: SmaltiAllNodesAreDown, exp_alerts: *all_nodes_are_down }
  - name: a lasting loss of a replica raises an alert, and a restart does not
    interval: 1m
    input_series:
      - series: smalti_group_under_replicated{job="shop", instance="shop-0", group="orders"}
        values: 0 1 1 0 0 1+0x10
    alert_rule_test:
      - { eval_time: 4m, alertname: SmaltiGroupIsUnderReplicated, exp_alerts: [] }
      - eval_time: 11m
        alertname: SmaltiGroupIsUnderReplicated
        exp_alerts:
          - exp_labels: { severity: warn, job: shop, group: orders }
            exp_annotations:
              summary: Group orders has too few replicas
              description: Start the missing node, or open or host the group on another node.
  - name: a lasting divergence pages
    interval: 1m
    input_series:
      - series: smalti_group_diverged{job="shop", instance="shop-0", group="orders"}
        values: 0 1 0 1+0x5
    alert_rule_test:
      - { eval_time: 2m, alertname: SmaltiReplicaHasDiverged, exp_alerts: [] }
      - eval_time: 5m
        alertname: SmaltiReplicaHasDiverged
        exp_alerts:
          - exp_labels: { severity: page, job: shop, instance: shop-0, group: orders }
            exp_annotations:
              summary: Group orders on shop-0 differs from another member
              description: See "Troubleshooting" in the user guide.
  - name: a lost quorum pages
    interval: 1m
    input_series:
      - series: smalti_group_ready{job="shop", instance="shop-0", group="orders"}
        values: 1 0+0x5
      - series: smalti_group_unavailable{job="shop", instance="shop-0", group="orders", reason="quorum_lost"}
        values: _ 1+0x5
    alert_rule_test:
      - eval_time: 3m
        alertname: SmaltiGroupIsUnavailable
        exp_alerts:
          - exp_labels: { severity: page, job: shop, group: orders }
            exp_annotations:
              summary: Group orders cannot serve on any node
              description: "Reason: quorum_lost. `smalti inspect` reports the affected nodes and the remedy."
  - name: dead letters, a failing message and a stalled consumer group raise alerts, and a busy one does not
    interval: 1m
    input_series:
      - series: smalti_log_next_offset{job="shop", instance="shop-0", group="orders"}
        values: 100+10x40
      - series: smalti_consumer_group_lag{job="shop", instance="shop-0", group="orders", consumer_group="busy"}
        values: 5+1x40
      - series: smalti_consumer_group_lag{job="shop", instance="shop-0", group="orders", consumer_group="stalled"}
        values: 5+10x40
      - series: smalti_consumer_group_dead_letters{job="shop", instance="shop-0", group="orders", consumer_group="busy"}
        values: 0 1+0x40
      - series: smalti_consumer_group_highest_attempt{job="shop", instance="shop-0", group="orders", consumer_group="busy"}
        values: 2+0x40
      - series: smalti_consumer_group_highest_attempt{job="shop", instance="shop-0", group="orders", consumer_group="stalled"}
        values: 1+1x40
    alert_rule_test:
      - eval_time: 20m
        alertname: SmaltiMessageKeepsFailing
        exp_alerts:
          - exp_labels: { severity: warn, job: shop, group: orders, consumer_group: stalled }
            exp_annotations:
              summary: A message of log orders keeps failing in consumer group stalled
              description: "`smalti inspect` shows its offset. Repair the workers, or run `smalti log reject`."
      - eval_time: 30m
        alertname: SmaltiConsumerGroupIsStalled
        exp_alerts:
          - exp_labels: { severity: warn, job: shop, group: orders, consumer_group: stalled }
            exp_annotations:
              summary: Consumer group stalled of log orders completes no messages
              description: Start or repair its workers, or delete it. The log retains all of its messages.
      - eval_time: 10m
        alertname: SmaltiConsumerGroupHasDeadLetters
        exp_alerts:
          - exp_labels: { severity: warn, job: shop, group: orders, consumer_group: busy }
            exp_annotations:
              summary: Consumer group busy of log orders has dead letters
              description: List them with `smalti log dead-letters`, and requeue or drop them.
  - name: a growing map raises a warning before it fills the disk
    interval: 1m
    input_series:
      - series: smalti_disk_capacity_bytes{job="shop", instance="shop-0"}
        values: 100+0x10
      - series: smalti_disk_used_bytes{job="shop", instance="shop-0"}
        values: 40+0x10
      - series: smalti_disk_free_bytes{job="shop", instance="shop-0"}
        values: 60+0x10
    alert_rule_test:
      - eval_time: 6m
        alertname: SmaltiDiskIsFillingUp
        exp_alerts:
          - exp_labels: { severity: warn, job: shop, instance: shop-0 }
            exp_annotations:
              summary: Only 60% of the volume of shop-0 is free
