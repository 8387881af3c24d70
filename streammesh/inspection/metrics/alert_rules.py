"""Prometheus alerting rules for the metrics of a mesh."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from streammesh.text.commands import with_commands
from streammesh.wire.times import duration

#: How long a task may wait if its capability has no threshold of its own.
DEFAULT_MAX_WAIT_S = 300.0


@dataclass(frozen=True, slots=True)
class Alert:
    """An alert that fires when the PromQL `expr` has been true for `lasts`.

    `{}` and `{mesh,…}` in `expr` are placeholders for the mesh selector. Expressions use `max by`, because several
    consoles may export the same series.
    """

    name: str
    expr: str
    lasts: str
    severity: str
    summary: str
    cure: str
    #: Set for a per-capability rule, because rules with the same name need different labels.
    capability: str = ""

    def rule(self, mesh: str) -> dict[str, Any]:
        own = {"capability": self.capability} if self.capability else {}
        return {
            "alert": self.name,
            "expr": self.expr.replace("{}", "{mesh}").replace("{mesh", f"{{mesh={json.dumps(mesh)}"),
            "for": self.lasts,
            "labels": {"severity": self.severity, **own},
            "annotations": {"summary": self.summary, "cure": with_commands(self.cure, mesh)},
        }


ALERTS = (
    Alert(
        "StreammeshNoAgent",
        "max by (mesh, capability) (streammesh_tasks_waiting{}) > 0\n"
        "and max by (mesh, capability) (streammesh_capability_agents{}) == 0\n"
        "or max by (mesh, capability) (streammesh_tasks_orphaned{}) > 0",
        "2m",
        "critical",
        "Tasks are waiting for {{ $labels.capability }}, but no live agent offers it",
        "start an agent that offers the capability; see $(info)",
    ),
    Alert(
        "StreammeshBacklogGrows",
        "max by (mesh, capability) (deriv(streammesh_tasks_waiting{}[15m])) > 0\n"
        "and max by (mesh, capability) (streammesh_tasks_waiting{})\n"
        "  > 1800 * max by (mesh, capability) (rate(streammesh_entries_finished_total{}[15m]))",
        "15m",
        "warning",
        "The backlog of {{ $labels.capability }} exceeds 30 minutes of work and is growing",
        "start more agents, or check for a full limit with $(limits ls)",
    ),
    Alert(
        "StreammeshTasksFail",
        "sum by (mesh, capability) (max by (mesh, capability, outcome) (\n"
        '  rate(streammesh_tasks_finished_total{mesh,outcome=~"failed|expired|dead"}[10m])))\n'
        "> 0.05 * sum by (mesh, capability) (max by (mesh, capability, outcome) (\n"
        "  rate(streammesh_tasks_finished_total{}[10m])))",
        "10m",
        "warning",
        "More than 5% of {{ $labels.capability }} tasks are failing",
        "$(task ls -c {{ $labels.capability }} -s failed -s expired -s dead)",
    ),
    Alert(
        "StreammeshDeadLetters",
        'max by (mesh, capability) (increase(streammesh_tasks_finished_total{mesh,outcome="dead"}[10m])) > 0',
        "0m",
        "warning",
        "{{ $labels.capability }} has new dead letters",
        "$(dead ls -c {{ $labels.capability }}); replay them after fixing the cause",
    ),
    Alert(
        "StreammeshAgentsDie",
        "max by (mesh, capability) (increase(streammesh_tasks_reclaimed_total{}[10m])) > 10",
        "0m",
        "warning",
        "Agents are crashing while running {{ $labels.capability }} tasks",
        "$(agents members); check for out-of-memory kills",
    ),
    Alert(
        "StreammeshNothingRuns",
        "max by (mesh) (streammesh_wakeup_needed{}) > 0",
        "5m",
        "critical",
        "Work is due, but no agent is alive",
        "start an agent; see $(doctor)",
    ),
    Alert(
        "StreammeshNoWorkflowAgent",
        "max by (mesh, workflow) (streammesh_runs_unserved{}) > 0",
        "2m",
        "critical",
        "Runs of {{ $labels.workflow }} are waiting, but no live agent has their version",
        "start an agent that has that version; see $(doctor)",
    ),
    Alert(
        "StreammeshRunsLate",
        "max by (mesh, workflow) (streammesh_run_oldest_age_seconds{}) > 300",
        "2m",
        "warning",
        "A run of {{ $labels.workflow }} has been queued for more than 5 minutes",
        "$(run ls -w {{ $labels.workflow }} --state queued), then $(run explain ID)",
    ),
    Alert(
        "StreammeshTimersLate",
        "max by (mesh) (streammesh_timer_overdue_seconds{}) > 120",
        "2m",
        "critical",
        "A timer, delayed task or schedule is more than 2 minutes overdue",
        "$(doctor); timers need a live agent, and wait for the backlog of an SQL outbox",
    ),
    Alert(
        "StreammeshTopicLate",
        "max by (mesh, topic, subscription) (streammesh_topic_oldest_age_seconds{}) > 300",
        "2m",
        "warning",
        "{{ $labels.subscription }} has left a message on {{ $labels.topic }} unread for more than 5 minutes",
        "start its agent; $(doctor) shows how to delete a subscription that you have removed",
    ),
    Alert(
        "StreammeshRoutedTasksLate",
        "max by (mesh) (streammesh_routed_task_oldest_age_seconds{}) > 300",
        "2m",
        "warning",
        "A task has waited in an agent's inbox for more than 5 minutes",
        "$(task ls --state queued), then $(task explain ID)",
    ),
    Alert(
        "StreammeshMetricsIncomplete",
        "max by (mesh) (streammesh_metrics_incomplete{}) > 0",
        "5m",
        "warning",
        "The mesh has too many capabilities or workflows, so some have no metrics or alerts",
        "do not generate names of capabilities, workflows or agents; split the mesh by namespace",
    ),
    Alert(
        "StreammeshPausedForLong",
        "max by (mesh, capability) (streammesh_capability_paused{}) == 1\n"
        "and max by (mesh, capability) (streammesh_tasks_waiting{}) > 0",
        "1h",
        "warning",
        "{{ $labels.capability }} has been paused for an hour with tasks waiting",
        "$(caps resume {{ $labels.capability }})",
    ),
    Alert(
        "StreammeshRunsStuck",
        'max by (mesh) (streammesh_runs{mesh,state="stuck"}) > 0',
        "5m",
        "warning",
        "Runs are stuck and need an operator",
        "$(run ls --state stuck), then $(run explain ID)",
    ),
    Alert(
        "StreammeshArchiveLate",
        "max by (mesh) (streammesh_archive_oldest_age_seconds{}) > 900\n"
        "or max by (mesh) (streammesh_archive_set_aside{}) > 0",
        "5m",
        "warning",
        "Finished runs are not being archived, and stay in Redis",
        "$(doctor)",
    ),
    Alert(
        "StreammeshRunsFail",
        'max by (mesh, workflow) (increase(streammesh_runs_finished_total{mesh,outcome="failed"}[10m])) > 0',
        "0m",
        "warning",
        "Runs of {{ $labels.workflow }} have failed",
        "$(run ls -w {{ $labels.workflow }} --state failed); retry them after fixing the cause",
    ),
    Alert(
        "StreammeshStorageFails",
        "max by (mesh) (streammesh_storage_failing_agents{}) > 0\n"
        "or max by (mesh) (increase(streammesh_storage_errors_total{}[2m])) > 0",
        "5m",
        "critical",
        "Agents or clients cannot use the external storage",
        "$(doctor) names the agents and the cause; if it finds nothing, read the clients' errors",
    ),
    Alert(
        "StreammeshEncryptionKeyMissing",
        "max by (mesh) (streammesh_agents_missing_keys{}) > 0",
        "2m",
        "critical",
        "Tasks or runs are waiting for an encryption key that their agents lack",
        "$(doctor) names the key, the work and the agents; give them the key",
    ),
    Alert(
        "StreammeshOutboxNoRelay",
        "max by (mesh, database) (streammesh_outbox_relay_up{}) == 0",
        "2m",
        "critical",
        "No relay is working for the outbox of {{ $labels.database }}",
        "$(doctor) names the cause; for a retired outbox, run $(outbox forget)",
    ),
    Alert(
        "StreammeshOutboxLate",
        "max by (mesh, database) (streammesh_outbox_oldest_age_seconds{}) > 60",
        "2m",
        "warning",
        "A row has waited in the outbox of {{ $labels.database }} for more than a minute",
        "$(doctor); read the logs of the agents that run the relay",
    ),
    Alert(
        "StreammeshOutboxUndeliverable",
        "max by (mesh, database) (streammesh_outbox_undeliverable{}) > 0",
        "0m",
        "warning",
        "The outbox of {{ $labels.database }} has rows that cannot be sent",
        "$(doctor) shows the newest error, and how to retry or delete the row",
    ),
    Alert(
        "StreammeshOutboxLost",
        "max by (mesh, database) (streammesh_outbox_lost{}) > 0",
        "0m",
        "critical",
        "Redis has lost work that the outbox of {{ $labels.database }} had sent",
        "send it again or dismiss it with $(outbox recover)",
    ),
    Alert(
        "StreammeshDatabaseWentBack",
        "max by (mesh, database) (streammesh_outbox_rewound_seconds{}) > 0",
        "0m",
        "critical",
        "The database {{ $labels.database }} has gone back in time by about {{ $value | humanizeDuration }}",
        "$(doctor) shows the time span; reconcile the work of that time by hand",
    ),
    Alert(
        "StreammeshLimitStarves",
        "max by (mesh, limit) (streammesh_limit_waiting{}) > 0\n"
        "and max by (mesh, limit) (streammesh_limit_slots_used{}) == 0\n"
        # Short tasks under a rate limit hold no slot in most scrapes.
        "unless on (mesh, limit) (streammesh_limit_capability{}\n"
        "  and on (mesh, capability) increase(streammesh_tasks_started_total{}[15m]) > 0)",
        "5m",
        "warning",
        "Tasks are waiting for the limit {{ $labels.limit }}, and none has started in 15 minutes",
        "$(limits show {{ $labels.limit }}); the limit may be 0 or throttled, or no agent may be running",
    ),
    Alert(
        "StreammeshQuestionsWait",
        "max by (mesh) (streammesh_question_oldest_age_seconds{}) > 86400",
        "0m",
        "warning",
        "A run has waited for an answer for more than a day",
        "$(inbox ls)",
    ),
    Alert(
        "StreammeshMemoryFills",
        "max by (mesh, server) (predict_linear(streammesh_redis_memory_used_bytes{}[1h], 6 * 3600))\n"
        "  > max by (mesh, server) (streammesh_redis_memory_limit_bytes{} > 0)\n"
        # Memory that grows after a start usually levels off when the first records expire.
        "and max by (mesh, server) (streammesh_redis_memory_used_bytes{})\n"
        "  > 0.5 * max by (mesh, server) (streammesh_redis_memory_limit_bytes{})",
        "15m",
        "warning",
        "Redis at {{ $labels.server }} will reach maxmemory within 6 hours at its current growth",
        "$(doctor) names the largest users, and the retention or limit that would fit",
    ),
    Alert(
        "StreammeshMemoryFull",
        "max by (mesh, server) (streammesh_redis_memory_used_bytes{})\n"
        "  > 0.9 * max by (mesh, server) (streammesh_redis_memory_limit_bytes{} > 0)",
        "2m",
        "critical",
        "Redis at {{ $labels.server }} uses more than 90% of maxmemory, and rejects new work at 100%",
        "raise maxmemory, or free finished work with $(prune); $(doctor) names the largest users",
    ),
    Alert(
        "StreammeshReplicaMissing",
        "max by (mesh, server) (streammesh_redis_replicas_missing{}) > 0",
        "2m",
        "critical",
        "Redis at {{ $labels.server }} lacks a replica, so work has stopped, or can stop at the next failure",
        "restart or replace the replica; $(doctor) shows whether work continues",
    ),
    Alert(
        "StreammeshKeysUnreadable",
        "max by (mesh) (streammesh_unreadable_keys{}) > 0",
        "5m",
        "warning",
        "Some Redis keys of the mesh have the wrong type",
        "$(doctor)",
    ),
    Alert(
        "StreammeshNoNumbers",
        "absent(streammesh_agents{})",
        "5m",
        "critical",
        "The mesh's metrics are missing, so no other alert can fire",
        "check the console (streammesh web) and the Prometheus scrape target",
    ),
)


def alert_rules(mesh: str, late: Mapping[str, float]) -> dict[str, Any]:
    """Build the rules file for a mesh. `late` maps a capability to the seconds that its tasks may wait."""
    rules = [alert.rule(mesh) for alert in (*ALERTS, *_wait_time_alerts(late))]
    return {"groups": [{"name": f"streammesh {mesh}", "rules": rules}]}


def rules_text(file: Mapping[str, Any]) -> str:
    """Format a rules file as YAML, with JSON-quoted strings and expressions as literal blocks."""
    lines = ["groups:"]
    for group in file["groups"]:
        lines += (f"  - name: {json.dumps(group['name'])}", "    rules:")
        for rule in group["rules"]:
            labels = ", ".join(f"{name}: {json.dumps(text)}" for name, text in rule["labels"].items())
            lines += (f"      - alert: {rule['alert']}", "        expr: |")
            lines += (f"          {row}" for row in rule["expr"].splitlines())
            lines += (f"        for: {rule['for']}", f"        labels: {{ {labels} }}", "        annotations:")
            lines += (f"          {name}: {json.dumps(text)}" for name, text in rule["annotations"].items())
    return "\n".join([*lines, ""])


def _wait_time_alerts(late: Mapping[str, float]) -> Iterator[Alert]:
    """Yield a wait-time alert for each capability in `late`, and one for all other capabilities."""
    others = ",capability!~" + json.dumps("|".join(map(re.escape, late))) if late else ""
    own = {name: f",capability={json.dumps(name)}" for name in late}
    for labels, name, seconds in ((others, "", DEFAULT_MAX_WAIT_S), *((own[name], name, late[name]) for name in late)):
        yield Alert(
            "StreammeshTasksLate",
            f"max by (mesh, capability) (streammesh_task_oldest_age_seconds{{mesh{labels}}}) > {seconds:g}",
            "2m",
            "warning",
            f"A {{{{ $labels.capability }}}} task has waited for more than {duration(seconds)}",
            "$(task ls -c {{ $labels.capability }} --state queued), then $(task explain ID)",
            name,
        )
