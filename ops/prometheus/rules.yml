groups:
  - name: "streammesh mesh"
    rules:
      - alert: StreammeshNoAgent
        expr: |
          max by (mesh, capability) (streammesh_tasks_waiting{mesh="mesh"}) > 0
          and max by (mesh, capability) (streammesh_capability_agents{mesh="mesh"}) == 0
          or max by (mesh, capability) (streammesh_tasks_orphaned{mesh="mesh"}) > 0
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "Tasks are waiting for {{ $labels.capability }}, but no live agent offers it"
          cure: "start an agent that offers the capability; see streammesh info"
      - alert: StreammeshBacklogGrows
        expr: |
          max by (mesh, capability) (deriv(streammesh_tasks_waiting{mesh="mesh"}[15m])) > 0
          and max by (mesh, capability) (streammesh_tasks_waiting{mesh="mesh"})
            > 1800 * max by (mesh, capability) (rate(streammesh_entries_finished_total{mesh="mesh"}[15m]))
        for: 15m
        labels: { severity: "warning" }
        annotations:
          summary: "The backlog of {{ $labels.capability }} exceeds 30 minutes of work and is growing"
          cure: "start more agents, or check for a full limit with streammesh limits ls"
      - alert: StreammeshTasksFail
        expr: |
          sum by (mesh, capability) (max by (mesh, capability, outcome) (
            rate(streammesh_tasks_finished_total{mesh="mesh",outcome=~"failed|expired|dead"}[10m])))
          > 0.05 * sum by (mesh, capability) (max by (mesh, capability, outcome) (
            rate(streammesh_tasks_finished_total{mesh="mesh"}[10m])))
        for: 10m
        labels: { severity: "warning" }
        annotations:
          summary: "More than 5% of {{ $labels.capability }} tasks are failing"
          cure: "streammesh task ls -c {{ $labels.capability }} -s failed -s expired -s dead"
      - alert: StreammeshDeadLetters
        expr: |
          max by (mesh, capability) (increase(streammesh_tasks_finished_total{mesh="mesh",outcome="dead"}[10m])) > 0
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "{{ $labels.capability }} has new dead letters"
          cure: "streammesh dead ls -c {{ $labels.capability }}; replay them after fixing the cause"
      - alert: StreammeshAgentsDie
        expr: |
          max by (mesh, capability) (increase(streammesh_tasks_reclaimed_total{mesh="mesh"}[10m])) > 10
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "Agents are crashing while running {{ $labels.capability }} tasks"
          cure: "streammesh agents members; check for out-of-memory kills"
      - alert: StreammeshNothingRuns
        expr: |
          max by (mesh) (streammesh_wakeup_needed{mesh="mesh"}) > 0
        for: 5m
        labels: { severity: "critical" }
        annotations:
          summary: "Work is due, but no agent is alive"
          cure: "start an agent; see streammesh doctor"
      - alert: StreammeshNoWorkflowAgent
        expr: |
          max by (mesh, workflow) (streammesh_runs_unserved{mesh="mesh"}) > 0
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "Runs of {{ $labels.workflow }} are waiting, but no live agent has their version"
          cure: "start an agent that has that version; see streammesh doctor"
      - alert: StreammeshRunsLate
        expr: |
          max by (mesh, workflow) (streammesh_run_oldest_age_seconds{mesh="mesh"}) > 300
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "A run of {{ $labels.workflow }} has been queued for more than 5 minutes"
          cure: "streammesh run ls -w {{ $labels.workflow }} --state queued, then streammesh run explain ID"
      - alert: StreammeshTimersLate
        expr: |
          max by (mesh) (streammesh_timer_overdue_seconds{mesh="mesh"}) > 120
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "A timer, delayed task or schedule is more than 2 minutes overdue"
          cure: "streammesh doctor; timers need a live agent, and wait for the backlog of an SQL outbox"
      - alert: StreammeshTopicLate
        expr: |
          max by (mesh, topic, subscription) (streammesh_topic_oldest_age_seconds{mesh="mesh"}) > 300
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "{{ $labels.subscription }} has left a message on {{ $labels.topic }} unread for more than 5 minutes"
          cure: "start its agent; streammesh doctor shows how to delete a subscription that you have removed"
      - alert: StreammeshRoutedTasksLate
        expr: |
          max by (mesh) (streammesh_routed_task_oldest_age_seconds{mesh="mesh"}) > 300
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "A task has waited in an agent's inbox for more than 5 minutes"
          cure: "streammesh task ls --state queued, then streammesh task explain ID"
      - alert: StreammeshMetricsIncomplete
        expr: |
          max by (mesh) (streammesh_metrics_incomplete{mesh="mesh"}) > 0
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "The mesh has too many capabilities or workflows, so some have no metrics or alerts"
          cure: "do not generate names of capabilities, workflows or agents; split the mesh by namespace"
      - alert: StreammeshPausedForLong
        expr: |
          max by (mesh, capability) (streammesh_capability_paused{mesh="mesh"}) == 1
          and max by (mesh, capability) (streammesh_tasks_waiting{mesh="mesh"}) > 0
        for: 1h
        labels: { severity: "warning" }
        annotations:
          summary: "{{ $labels.capability }} has been paused for an hour with tasks waiting"
          cure: "streammesh caps resume {{ $labels.capability }}"
      - alert: StreammeshRunsStuck
        expr: |
          max by (mesh) (streammesh_runs{mesh="mesh",state="stuck"}) > 0
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Runs are stuck and need an operator"
          cure: "streammesh run ls --state stuck, then streammesh run explain ID"
      - alert: StreammeshArchiveLate
        expr: |
          max by (mesh) (streammesh_archive_oldest_age_seconds{mesh="mesh"}) > 900
          or max by (mesh) (streammesh_archive_set_aside{mesh="mesh"}) > 0
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Finished runs are not being archived, and stay in Redis"
          cure: "streammesh doctor"
      - alert: StreammeshRunsFail
        expr: |
          max by (mesh, workflow) (increase(streammesh_runs_finished_total{mesh="mesh",outcome="failed"}[10m])) > 0
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "Runs of {{ $labels.workflow }} have failed"
          cure: "streammesh run ls -w {{ $labels.workflow }} --state failed; retry them after fixing the cause"
      - alert: StreammeshStorageFails
        expr: |
          max by (mesh) (streammesh_storage_failing_agents{mesh="mesh"}) > 0
          or max by (mesh) (increase(streammesh_storage_errors_total{mesh="mesh"}[2m])) > 0
        for: 5m
        labels: { severity: "critical" }
        annotations:
          summary: "Agents or clients cannot use the external storage"
          cure: "streammesh doctor names the agents and the cause; if it finds nothing, read the clients' errors"
      - alert: StreammeshEncryptionKeyMissing
        expr: |
          max by (mesh) (streammesh_agents_missing_keys{mesh="mesh"}) > 0
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "Tasks or runs are waiting for an encryption key that their agents lack"
          cure: "streammesh doctor names the key, the work and the agents; give them the key"
      - alert: StreammeshOutboxNoRelay
        expr: |
          max by (mesh, database) (streammesh_outbox_relay_up{mesh="mesh"}) == 0
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "No relay is working for the outbox of {{ $labels.database }}"
          cure: "streammesh doctor names the cause; for a retired outbox, run streammesh outbox forget"
      - alert: StreammeshOutboxLate
        expr: |
          max by (mesh, database) (streammesh_outbox_oldest_age_seconds{mesh="mesh"}) > 60
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "A row has waited in the outbox of {{ $labels.database }} for more than a minute"
          cure: "streammesh doctor; read the logs of the agents that run the relay"
      - alert: StreammeshOutboxUndeliverable
        expr: |
          max by (mesh, database) (streammesh_outbox_undeliverable{mesh="mesh"}) > 0
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "The outbox of {{ $labels.database }} has rows that cannot be sent"
          cure: "streammesh doctor shows the newest error, and how to retry or delete the row"
      - alert: StreammeshOutboxLost
        expr: |
          max by (mesh, database) (streammesh_outbox_lost{mesh="mesh"}) > 0
        for: 0m
        labels: { severity: "critical" }
        annotations:
          summary: "Redis has lost work that the outbox of {{ $labels.database }} had sent"
          cure: "send it again or dismiss it with streammesh outbox recover"
      - alert: StreammeshDatabaseWentBack
        expr: |
          max by (mesh, database) (streammesh_outbox_rewound_seconds{mesh="mesh"}) > 0
        for: 0m
        labels: { severity: "critical" }
        annotations:
          summary: "The database {{ $labels.database }} has gone back in time by about {{ $value | humanizeDuration }}"
          cure: "streammesh doctor shows the time span; reconcile the work of that time by hand"
      - alert: StreammeshLimitStarves
        expr: |
          max by (mesh, limit) (streammesh_limit_waiting{mesh="mesh"}) > 0
          and max by (mesh, limit) (streammesh_limit_slots_used{mesh="mesh"}) == 0
          unless on (mesh, limit) (streammesh_limit_capability{mesh="mesh"}
            and on (mesh, capability) increase(streammesh_tasks_started_total{mesh="mesh"}[15m]) > 0)
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Tasks are waiting for the limit {{ $labels.limit }}, and none has started in 15 minutes"
          cure: "streammesh limits show {{ $labels.limit }}; the limit may be 0 or throttled, or no agent may be running"
      - alert: StreammeshQuestionsWait
        expr: |
          max by (mesh) (streammesh_question_oldest_age_seconds{mesh="mesh"}) > 86400
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "A run has waited for an answer for more than a day"
          cure: "streammesh inbox ls"
      - alert: StreammeshMemoryFills
        expr: |
          max by (mesh, server) (predict_linear(streammesh_redis_memory_used_bytes{mesh="mesh"}[1h], 6 * 3600))
            > max by (mesh, server) (streammesh_redis_memory_limit_bytes{mesh="mesh"} > 0)
          and max by (mesh, server) (streammesh_redis_memory_used_bytes{mesh="mesh"})
            > 0.5 * max by (mesh, server) (streammesh_redis_memory_limit_bytes{mesh="mesh"})
        for: 15m
        labels: { severity: "warning" }
        annotations:
          summary: "Redis at {{ $labels.server }} will reach maxmemory within 6 hours at its current growth"
          cure: "streammesh doctor names the largest users, and the retention or limit that would fit"
      - alert: StreammeshMemoryFull
        expr: |
          max by (mesh, server) (streammesh_redis_memory_used_bytes{mesh="mesh"})
            > 0.9 * max by (mesh, server) (streammesh_redis_memory_limit_bytes{mesh="mesh"} > 0)
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "Redis at {{ $labels.server }} uses more than 90% of maxmemory, and rejects new work at 100%"
          cure: "raise maxmemory, or free finished work with streammesh prune; streammesh doctor names the largest users"
      - alert: StreammeshReplicaMissing
        expr: |
          max by (mesh, server) (streammesh_redis_replicas_missing{mesh="mesh"}) > 0
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "Redis at {{ $labels.server }} lacks a replica, so work has stopped, or can stop at the next failure"
          cure: "restart or replace the replica; streammesh doctor shows whether work continues"
      - alert: StreammeshKeysUnreadable
        expr: |
          max by (mesh) (streammesh_unreadable_keys{mesh="mesh"}) > 0
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Some Redis keys of the mesh have the wrong type"
          cure: "streammesh doctor"
      - alert: StreammeshNoNumbers
        expr: |
          absent(streammesh_agents{mesh="mesh"})
        for: 5m
        labels: { severity: "critical" }
        annotations:
          summary: "The mesh's metrics are missing, so no other alert can fire"
          cure: "check the console (streammesh web) and the Prometheus scrape target"
      - alert: StreammeshTasksLate
        expr: |
          max by (mesh, capability) (streammesh_task_oldest_age_seconds{mesh="mesh"}) > 300
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "A {{ $labels.capability }} task has waited for more than 5m00s"
          cure: "streammesh task ls -c {{ $labels.capability }} --state queued, then streammesh task explain ID"
