groups:
  - name: "streammesh mesh"
    rules:
      - alert: StreammeshNoAgent
        expr: |
          max by (mesh, capability) (streammesh_tasks_waiting{mesh="mesh"}) > 0
          and max by (mesh, capability) (streammesh_capability_agents{mesh="mesh"}) == 0
        for: 2m
        labels: { severity: "critical" }
        annotations:
          summary: "Tasks of {{ $labels.capability }} wait, and no live agent offers it"
          cure: "start an agent that offers it; streammesh info"
      - alert: StreammeshBacklogGrows
        expr: |
          max by (mesh, capability) (deriv(streammesh_tasks_waiting{mesh="mesh"}[15m])) > 0
          and max by (mesh, capability) (streammesh_tasks_waiting{mesh="mesh"})
            > 1800 * max by (mesh, capability) (rate(streammesh_entries_finished_total{mesh="mesh"}[15m]))
        for: 15m
        labels: { severity: "warning" }
        annotations:
          summary: "More than half an hour of work waits for {{ $labels.capability }}, and it grows"
          cure: "start more agents, or look which limit holds them back; streammesh limits ls"
      - alert: StreammeshTasksFail
        expr: |
          sum by (mesh, capability) (max by (mesh, capability, outcome) (
            rate(streammesh_tasks_finished_total{mesh="mesh",outcome=~"failed|expired|dead"}[10m])))
          > 0.05 * sum by (mesh, capability) (max by (mesh, capability, outcome) (
            rate(streammesh_tasks_finished_total{mesh="mesh"}[10m])))
        for: 10m
        labels: { severity: "warning" }
        annotations:
          summary: "More than 5 % of the tasks of {{ $labels.capability }} fail"
          cure: "streammesh dead ls -c {{ $labels.capability }}"
      - alert: StreammeshDeadLetters
        expr: |
          max by (mesh, capability) (increase(streammesh_tasks_finished_total{mesh="mesh",outcome="dead"}[10m])) > 0
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "Tasks of {{ $labels.capability }} have become dead letters"
          cure: "streammesh dead ls -c {{ $labels.capability }}; run them again when the cause is gone"
      - alert: StreammeshAgentsDie
        expr: |
          max by (mesh, capability) (increase(streammesh_tasks_reclaimed_total{mesh="mesh"}[10m])) > 10
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "Agents die with tasks of {{ $labels.capability }}"
          cure: "streammesh agents members; look whether the system kills them for their memory"
      - alert: StreammeshHeartbeatsLate
        expr: |
          max by (mesh) (streammesh_agent_heartbeat_age_seconds{mesh="mesh"}) > 60
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "An agent was not heard for more than a minute"
          cure: "streammesh agents ls; streammesh doctor"
      - alert: StreammeshPausedForLong
        expr: |
          max by (mesh, capability) (streammesh_capability_paused{mesh="mesh"}) == 1
          and max by (mesh, capability) (streammesh_tasks_waiting{mesh="mesh"}) > 0
        for: 1h
        labels: { severity: "warning" }
        annotations:
          summary: "{{ $labels.capability }} has been paused for an hour, and tasks wait"
          cure: "streammesh caps resume {{ $labels.capability }}"
      - alert: StreammeshRunsStuck
        expr: |
          max by (mesh) (streammesh_runs{mesh="mesh",state="stuck"}) > 0
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Runs are stuck: a person has to look"
          cure: "streammesh run ls --state stuck, and explain one of them"
      - alert: StreammeshLimitStarves
        expr: |
          max by (mesh, limit) (streammesh_limit_waiting{mesh="mesh"}) > 0
          and max by (mesh, limit) (streammesh_limit_slots_used{mesh="mesh"}) == 0
          unless on (mesh, limit) (streammesh_limit_capability{mesh="mesh"}
            and on (mesh, capability) increase(streammesh_tasks_started_total{mesh="mesh"}[15m]) > 0)
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Tasks wait for the limit {{ $labels.limit }}, and none has started under it for 15 minutes"
          cure: "streammesh limits show {{ $labels.limit }}: it may be closed, or its agents are gone"
      - alert: StreammeshQuestionsWait
        expr: |
          max by (mesh) (streammesh_question_oldest_age_seconds{mesh="mesh"}) > 86400
        for: 0m
        labels: { severity: "warning" }
        annotations:
          summary: "A run has waited for an answer for more than a day"
          cure: "streammesh inbox ls"
      - alert: StreammeshKeysUnreadable
        expr: |
          max by (mesh) (streammesh_unreadable_keys{mesh="mesh"}) > 0
        for: 5m
        labels: { severity: "warning" }
        annotations:
          summary: "Keys of the mesh hold another type than they should"
          cure: "streammesh doctor"
      - alert: StreammeshNoNumbers
        expr: |
          absent(streammesh_agents{mesh="mesh"})
        for: 5m
        labels: { severity: "critical" }
        annotations:
          summary: "Nobody exports the numbers of the mesh: no other alert can fire"
          cure: "look at the console (streammesh web), and at the target in Prometheus"
      - alert: StreammeshTasksLate
        expr: |
          max by (mesh, capability) (streammesh_task_oldest_age_seconds{mesh="mesh"}) > 300
        for: 2m
        labels: { severity: "warning" }
        annotations:
          summary: "A task of {{ $labels.capability }} has waited for more than 5m00s"
          cure: "streammesh task ls -c {{ $labels.capability }} --state queued, and explain one of them"
