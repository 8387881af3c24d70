# promtool test rules ops/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a mesh that is well
    interval: 1m
    input_series:
      - { series: 'streammesh_tasks_waiting{mesh="mesh",capability="read"}', values: '3x80' }
      - { series: 'streammesh_capability_agents{mesh="mesh",capability="read"}', values: '2x80' }
      - { series: 'streammesh_entries_finished_total{mesh="mesh",capability="read"}', values: '0+60x80' }
      - { series: 'streammesh_tasks_finished_total{mesh="mesh",outcome="succeeded",capability="read"}', values: '0+100x80' }
      - { series: 'streammesh_tasks_finished_total{mesh="mesh",outcome="failed",capability="read"}', values: '0+1x80' }
      - { series: 'streammesh_tasks_finished_total{mesh="mesh",outcome="dead",capability="read"}', values: '5x80' }
      - { series: 'streammesh_tasks_reclaimed_total{mesh="mesh",capability="read"}', values: '3x80' }
      - { series: 'streammesh_wakeup_needed{mesh="mesh"}', values: '0x80' }
      - { series: 'streammesh_runs_unserved{mesh="mesh",workflow="order"}', values: '0x80' }
      - { series: 'streammesh_run_oldest_age_seconds{mesh="mesh",workflow="order"}', values: '150x80' }
      - { series: 'streammesh_timer_overdue_seconds{mesh="mesh"}', values: '60x80' }
      - { series: 'streammesh_topic_oldest_age_seconds{mesh="mesh",topic="files",subscription="index"}', values: '150x80' }
      - { series: 'streammesh_metrics_incomplete{mesh="mesh"}', values: '0x80' }
      - { series: 'streammesh_capability_paused{mesh="mesh",capability="read"}', values: '0x80' }
      - { series: 'streammesh_runs{mesh="mesh",state="stuck"}', values: '0x80' }
      - { series: 'streammesh_runs_finished_total{mesh="mesh",workflow="order",outcome="succeeded"}', values: '0+9x80' }
      - { series: 'streammesh_runs_finished_total{mesh="mesh",workflow="order",outcome="cancelled"}', values: '0+1x80' }
      - { series: 'streammesh_runs_finished_total{mesh="mesh",workflow="order",outcome="failed"}', values: '0x20 4x59' }
      - { series: 'streammesh_outbox_relay_up{mesh="mesh",database="shop"}', values: '1x80' }
      - { series: 'streammesh_outbox_oldest_age_seconds{mesh="mesh",database="shop"}', values: '1x80' }
      - { series: 'streammesh_outbox_undeliverable{mesh="mesh",database="shop"}', values: '0x80' }
      - { series: 'streammesh_storage_failing_agents{mesh="mesh"}', values: '0x80' }
      - { series: 'streammesh_storage_errors_total{mesh="mesh"}', values: '0x68 3x11' }
      # An agent got its key a moment late.
      - { series: 'streammesh_agents_missing_keys{mesh="mesh"}', values: '0x68 1 1 0x9' }
      - { series: 'streammesh_limit_waiting{mesh="mesh",limit="openai"}', values: '4x80' }
      - { series: 'streammesh_limit_slots_used{mesh="mesh",limit="openai"}', values: '20x80' }
      # A healthy rate limit with short tasks: no scrape sees one running.
      - { series: 'streammesh_limit_waiting{mesh="mesh",limit="mail"}', values: '400x80' }
      - { series: 'streammesh_limit_slots_used{mesh="mesh",limit="mail"}', values: '0x80' }
      - { series: 'streammesh_limit_capability{mesh="mesh",limit="mail",capability="send"}', values: '1x80' }
      - { series: 'streammesh_tasks_started_total{mesh="mesh",capability="send"}', values: '0+60x80' }
      - { series: 'streammesh_question_oldest_age_seconds{mesh="mesh"}', values: '0x80' }
      - { series: 'streammesh_unreadable_keys{mesh="mesh"}', values: '0x80' }
      - { series: 'streammesh_archive_oldest_age_seconds{mesh="mesh"}', values: '2x80' }
      - { series: 'streammesh_archive_set_aside{mesh="mesh"}', values: '0x80' }
      - { series: 'streammesh_agents{mesh="mesh",state="ready"}', values: '2x80' }
      - { series: 'streammesh_task_oldest_age_seconds{mesh="mesh",capability="read"}', values: '1x80' }
      # Level at 80 %, growing while nearly empty, and growing without a limit.
      - { series: 'streammesh_redis_memory_used_bytes{mesh="mesh",server="a"}', values: '8000x80' }
      - { series: 'streammesh_redis_memory_limit_bytes{mesh="mesh",server="a"}', values: '10000x80' }
      - { series: 'streammesh_redis_memory_used_bytes{mesh="mesh",server="b"}', values: '0+50x80' }
      - { series: 'streammesh_redis_memory_limit_bytes{mesh="mesh",server="b"}', values: '10000x80' }
      - { series: 'streammesh_redis_memory_used_bytes{mesh="mesh",server="c"}', values: '0+500x80' }
      - { series: 'streammesh_redis_memory_limit_bytes{mesh="mesh",server="c"}', values: '0x80' }
      # A replica restarts.
      - { series: 'streammesh_redis_replicas_missing{mesh="mesh",server="a"}', values: '0x68 1 1 0x10' }
    alert_rule_test:
      - { eval_time: 70m, alertname: StreammeshNoAgent, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshBacklogGrows, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshTasksFail, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshDeadLetters, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshAgentsDie, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshNothingRuns, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshNoWorkflowAgent, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshRunsLate, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshTimersLate, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshTopicLate, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshRoutedTasksLate, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshMetricsIncomplete, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshPausedForLong, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshRunsStuck, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshArchiveLate, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshRunsFail, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshStorageFails, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshEncryptionKeyMissing, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshOutboxNoRelay, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshOutboxLate, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshOutboxUndeliverable, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshOutboxLost, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshDatabaseWentBack, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshLimitStarves, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshQuestionsWait, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshMemoryFills, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshMemoryFull, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshReplicaMissing, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshKeysUnreadable, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshNoNumbers, exp_alerts: [] }
      - { eval_time: 70m, alertname: StreammeshTasksLate, exp_alerts: [] }
  - name: StreammeshNoAgent fires
    interval: 1m
    input_series:
      - { series: 'streammesh_tasks_waiting{mesh="mesh",capability="read"}', values: '3x10' }
      - { series: 'streammesh_capability_agents{mesh="mesh",capability="read"}', values: '0x10' }
    alert_rule_test:
      - eval_time: 3m
        alertname: StreammeshNoAgent
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh, capability: read }
            exp_annotations:
              summary: "Tasks are waiting for read, but no live agent offers it"
              cure: "start an agent that offers the capability; see streammesh info"
  - name: StreammeshBacklogGrows fires
    interval: 1m
    input_series:
      - { series: 'streammesh_tasks_waiting{mesh="mesh",capability="read"}', values: '3000+100x40' }
      - { series: 'streammesh_entries_finished_total{mesh="mesh",capability="read"}', values: '0+60x40' }
    alert_rule_test:
      - eval_time: 35m
        alertname: StreammeshBacklogGrows
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, capability: read }
            exp_annotations:
              summary: "The backlog of read exceeds 30 minutes of work and is growing"
              cure: "start more agents, or check for a full limit with streammesh limits ls"
  - name: StreammeshTasksFail fires
    interval: 1m
    input_series:
      - { series: 'streammesh_tasks_finished_total{mesh="mesh",outcome="succeeded",capability="read"}', values: '0+90x40' }
      - { series: 'streammesh_tasks_finished_total{mesh="mesh",outcome="failed",capability="read"}', values: '0+10x40' }
    alert_rule_test:
      - eval_time: 25m
        alertname: StreammeshTasksFail
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, capability: read }
            exp_annotations:
              summary: "More than 5% of read tasks are failing"
              cure: "streammesh task ls -c read -s failed -s expired -s dead"
  - name: StreammeshDeadLetters fires
    interval: 1m
    input_series:
      - { series: 'streammesh_tasks_finished_total{mesh="mesh",outcome="dead",capability="read"}', values: '0x3 1x20' }
    alert_rule_test:
      - eval_time: 5m
        alertname: StreammeshDeadLetters
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, capability: read }
            exp_annotations:
              summary: "read has new dead letters"
              cure: "streammesh dead ls -c read; replay them after fixing the cause"
  - name: StreammeshAgentsDie fires
    interval: 1m
    input_series:
      - { series: 'streammesh_tasks_reclaimed_total{mesh="mesh",capability="read"}', values: '0x3 20x20' }
    alert_rule_test:
      - eval_time: 5m
        alertname: StreammeshAgentsDie
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, capability: read }
            exp_annotations:
              summary: "Agents are crashing while running read tasks"
              cure: "streammesh agents members; check for out-of-memory kills"
  - name: StreammeshNothingRuns fires
    interval: 1m
    input_series:
      - { series: 'streammesh_wakeup_needed{mesh="mesh"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshNothingRuns
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh }
            exp_annotations:
              summary: "Work is due, but no agent is alive"
              cure: "start an agent; see streammesh doctor"
  - name: StreammeshNoWorkflowAgent fires
    interval: 1m
    input_series:
      - { series: 'streammesh_runs_unserved{mesh="mesh",workflow="order"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshNoWorkflowAgent
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh, workflow: order }
            exp_annotations:
              summary: "Runs of order are waiting, but no live agent has their version"
              cure: "start an agent that has that version; see streammesh doctor"
  - name: StreammeshRunsLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_run_oldest_age_seconds{mesh="mesh",workflow="order"}', values: '301x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshRunsLate
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, workflow: order }
            exp_annotations:
              summary: "A run of order has been queued for more than 5 minutes"
              cure: "streammesh run ls -w order --state queued, then streammesh run explain ID"
  - name: StreammeshTimersLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_timer_overdue_seconds{mesh="mesh"}', values: '121x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshTimersLate
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh }
            exp_annotations:
              summary: "A timer, delayed task or schedule is more than 2 minutes overdue"
              cure: "streammesh doctor; timers need a live agent, and wait for the backlog of an SQL outbox"
  - name: StreammeshTopicLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_topic_oldest_age_seconds{mesh="mesh",topic="files",subscription="index"}', values: '301x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshTopicLate
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, topic: files, subscription: index }
            exp_annotations:
              summary: "index has left a message on files unread for more than 5 minutes"
              cure: "start its agent; streammesh doctor shows how to delete a subscription that you have removed"
  - name: StreammeshRoutedTasksLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_routed_task_oldest_age_seconds{mesh="mesh"}', values: '301x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshRoutedTasksLate
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh }
            exp_annotations:
              summary: "A task has waited in an agent's inbox for more than 5 minutes"
              cure: "streammesh task ls --state queued, then streammesh task explain ID"
  - name: StreammeshMetricsIncomplete fires
    interval: 1m
    input_series:
      - { series: 'streammesh_metrics_incomplete{mesh="mesh"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshMetricsIncomplete
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh }
            exp_annotations:
              summary: "The mesh has too many capabilities or workflows, so some have no metrics or alerts"
              cure: "do not generate names of capabilities, workflows or agents; split the mesh by namespace"
  - name: StreammeshPausedForLong fires
    interval: 1m
    input_series:
      - { series: 'streammesh_capability_paused{mesh="mesh",capability="read"}', values: '1x70' }
      - { series: 'streammesh_tasks_waiting{mesh="mesh",capability="read"}', values: '2x70' }
    alert_rule_test:
      - eval_time: 65m
        alertname: StreammeshPausedForLong
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, capability: read }
            exp_annotations:
              summary: "read has been paused for an hour with tasks waiting"
              cure: "streammesh caps resume read"
  - name: StreammeshRunsStuck fires
    interval: 1m
    input_series:
      - { series: 'streammesh_runs{mesh="mesh",state="stuck"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshRunsStuck
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh }
            exp_annotations:
              summary: "Runs are stuck and need an operator"
              cure: "streammesh run ls --state stuck, then streammesh run explain ID"
  - name: StreammeshArchiveLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_archive_oldest_age_seconds{mesh="mesh"}', values: '0+60x30' }
    alert_rule_test:
      - eval_time: 22m
        alertname: StreammeshArchiveLate
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh }
            exp_annotations:
              summary: "Finished runs are not being archived, and stay in Redis"
              cure: "streammesh doctor"
  - name: StreammeshLimitStarves fires
    interval: 1m
    input_series:
      - { series: 'streammesh_limit_waiting{mesh="mesh",limit="openai"}', values: '4x10' }
      - { series: 'streammesh_limit_slots_used{mesh="mesh",limit="openai"}', values: '0x10' }
      - { series: 'streammesh_limit_capability{mesh="mesh",limit="openai",capability="ask"}', values: '1x10' }
      - { series: 'streammesh_tasks_started_total{mesh="mesh",capability="ask"}', values: '9x10' }
      - { series: 'streammesh_tasks_started_total{mesh="mesh",capability="read"}', values: '0+60x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshLimitStarves
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, limit: openai }
            exp_annotations:
              summary: "Tasks are waiting for the limit openai, and none has started in 15 minutes"
              cure: "streammesh limits show openai; the limit may be 0 or throttled, or no agent may be running"
  - name: StreammeshOutboxNoRelay fires
    interval: 1m
    input_series:
      - { series: 'streammesh_outbox_relay_up{mesh="mesh",database="shop"}', values: '0x10' }
      - { series: 'streammesh_outbox_relay_up{mesh="mesh",database="billing"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 5m
        alertname: StreammeshOutboxNoRelay
        exp_alerts:
          - exp_labels: { mesh: mesh, database: shop, severity: critical }
            exp_annotations:
              summary: "No relay is working for the outbox of shop"
              cure: "streammesh doctor names the cause; for a retired outbox, run streammesh outbox forget"
  - name: StreammeshOutboxLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_outbox_oldest_age_seconds{mesh="mesh",database="shop"}', values: '90x10' }
      - { series: 'streammesh_outbox_oldest_age_seconds{mesh="mesh",database="billing"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 5m
        alertname: StreammeshOutboxLate
        exp_alerts:
          - exp_labels: { mesh: mesh, database: shop, severity: warning }
            exp_annotations:
              summary: "A row has waited in the outbox of shop for more than a minute"
              cure: "streammesh doctor; read the logs of the agents that run the relay"
  - name: StreammeshOutboxLost fires
    interval: 1m
    input_series:
      - { series: 'streammesh_outbox_lost{mesh="mesh",database="shop"}', values: '12x10' }
      - { series: 'streammesh_outbox_lost{mesh="mesh",database="billing"}', values: '0x10' }
    alert_rule_test:
      - eval_time: 1m
        alertname: StreammeshOutboxLost
        exp_alerts:
          - exp_labels: { mesh: mesh, database: shop, severity: critical }
            exp_annotations:
              summary: "Redis has lost work that the outbox of shop had sent"
              cure: "send it again or dismiss it with streammesh outbox recover"
  - name: StreammeshDatabaseWentBack fires
    interval: 1m
    input_series:
      - { series: 'streammesh_outbox_rewound_seconds{mesh="mesh",database="shop"}', values: '90x10' }
    alert_rule_test:
      - eval_time: 1m
        alertname: StreammeshDatabaseWentBack
        exp_alerts:
          - exp_labels: { mesh: mesh, database: shop, severity: critical }
            exp_annotations:
              summary: "The database shop has gone back in time by about 1m 30s"
              cure: "streammesh doctor shows the time span; reconcile the work of that time by hand"
  - name: StreammeshOutboxUndeliverable fires
    interval: 1m
    input_series:
      - { series: 'streammesh_outbox_undeliverable{mesh="mesh",database="shop"}', values: '2x10' }
      - { series: 'streammesh_outbox_undeliverable{mesh="mesh",database="billing"}', values: '0x10' }
    alert_rule_test:
      - eval_time: 5m
        alertname: StreammeshOutboxUndeliverable
        exp_alerts:
          - exp_labels: { mesh: mesh, database: shop, severity: warning }
            exp_annotations:
              summary: "The outbox of shop has rows that cannot be sent"
              cure: "streammesh doctor shows the newest error, and how to retry or delete the row"
  - name: StreammeshStorageFails fires
    interval: 1m
    input_series:
      - { series: 'streammesh_storage_failing_agents{mesh="mesh"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshStorageFails
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh }
            exp_annotations:
              summary: "Agents or clients cannot use the external storage"
              cure: "streammesh doctor names the agents and the cause; if it finds nothing, read the clients' errors"
  - name: StreammeshEncryptionKeyMissing fires
    interval: 1m
    input_series:
      - { series: 'streammesh_agents_missing_keys{mesh="mesh"}', values: '2x10' }
    alert_rule_test:
      - eval_time: 3m
        alertname: StreammeshEncryptionKeyMissing
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh }
            exp_annotations:
              summary: "Tasks or runs are waiting for an encryption key that their agents lack"
              cure: "streammesh doctor names the key, the work and the agents; give them the key"
  - name: StreammeshRunsFail fires
    interval: 1m
    input_series:
      - { series: 'streammesh_runs_finished_total{mesh="mesh",workflow="order",outcome="failed"}', values: '0x4 1x5' }
      - { series: 'streammesh_runs_finished_total{mesh="mesh",workflow="refund",outcome="failed"}', values: '7x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshRunsFail
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, workflow: order }
            exp_annotations:
              summary: "Runs of order have failed"
              cure: "streammesh run ls -w order --state failed; retry them after fixing the cause"
  - name: StreammeshQuestionsWait fires
    interval: 1m
    input_series:
      - { series: 'streammesh_question_oldest_age_seconds{mesh="mesh"}', values: '90000x5' }
    alert_rule_test:
      - eval_time: 1m
        alertname: StreammeshQuestionsWait
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh }
            exp_annotations:
              summary: "A run has waited for an answer for more than a day"
              cure: "streammesh inbox ls"
  - name: StreammeshMemoryFills fires
    interval: 1m
    input_series:
      # Growth that fills an empty server in eight hours.
      - { series: 'streammesh_redis_memory_used_bytes{mesh="mesh",server="a"}', values: '4000+21x80' }
      - { series: 'streammesh_redis_memory_limit_bytes{mesh="mesh",server="a"}', values: '10000x80' }
    alert_rule_test:
      - eval_time: 70m
        alertname: StreammeshMemoryFills
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, server: a }
            exp_annotations:
              summary: "Redis at a will reach maxmemory within 6 hours at its current growth"
              cure: "streammesh doctor names the largest users, and the retention or limit that would fit"
  - name: StreammeshMemoryFull fires
    interval: 1m
    input_series:
      - { series: 'streammesh_redis_memory_used_bytes{mesh="mesh",server="a"}', values: '9100x80' }
      - { series: 'streammesh_redis_memory_limit_bytes{mesh="mesh",server="a"}', values: '10000x80' }
    alert_rule_test:
      - eval_time: 3m
        alertname: StreammeshMemoryFull
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh, server: a }
            exp_annotations:
              summary: "Redis at a uses more than 90% of maxmemory, and rejects new work at 100%"
              cure: "raise maxmemory, or free finished work with streammesh prune; streammesh doctor names the largest users"
  - name: StreammeshReplicaMissing fires
    interval: 1m
    input_series:
      - { series: 'streammesh_redis_replicas_missing{mesh="mesh",server="a"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 3m
        alertname: StreammeshReplicaMissing
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh, server: a }
            exp_annotations:
              summary: "Redis at a lacks a replica, so work has stopped, or can stop at the next failure"
              cure: "restart or replace the replica; streammesh doctor shows whether work continues"
  - name: StreammeshKeysUnreadable fires
    interval: 1m
    input_series:
      - { series: 'streammesh_unreadable_keys{mesh="mesh"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshKeysUnreadable
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh }
            exp_annotations:
              summary: "Some Redis keys of the mesh have the wrong type"
              cure: "streammesh doctor"
  - name: StreammeshNoNumbers fires
    interval: 1m
    input_series:
      - { series: 'up', values: '0x10' }
    alert_rule_test:
      - eval_time: 6m
        alertname: StreammeshNoNumbers
        exp_alerts:
          - exp_labels: { severity: critical, mesh: mesh }
            exp_annotations:
              summary: "The mesh's metrics are missing, so no other alert can fire"
              cure: "check the console (streammesh web) and the Prometheus scrape target"
  - name: StreammeshTasksLate fires
    interval: 1m
    input_series:
      - { series: 'streammesh_task_oldest_age_seconds{mesh="mesh",capability="read"}', values: '400x10' }
    alert_rule_test:
      - eval_time: 3m
        alertname: StreammeshTasksLate
        exp_alerts:
          - exp_labels: { severity: warning, mesh: mesh, capability: read }
            exp_annotations:
              summary: "A read task has waited for more than 5m00s"
              cure: "streammesh task ls -c read --state queued, then streammesh task explain ID"
