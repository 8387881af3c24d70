"""Alerts for Prometheus over the metrics of a mesh: when somebody should look, and what at."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from streammesh.wire.times import duration

#: Seconds that a task may wait, where its capability has no bound of its own.
LATE = 300.0


@dataclass(frozen=True, slots=True)
class Alert:
    """``expr`` is PromQL; ``{}`` and ``{mesh,…}`` in it choose the mesh. It takes the highest of equal numbers, which
    several consoles may export. ``lasts``: for how long it has to be true."""

    name: str
    expr: str
    lasts: str
    severity: str
    summary: str
    cure: str
    #: Where it is for one alone: rules of one name have to differ.
    capability: str = ""

    def rule(self, mesh: str) -> dict[str, Any]:
        """The rule for a mesh, as Prometheus reads it."""
        own = {"capability": self.capability} if self.capability else {}
        return {
            "alert": self.name,
            "expr": self.expr.replace("{}", "{mesh}").replace("{mesh", f"{{mesh={json.dumps(mesh)}"),
            "for": self.lasts,
            "labels": {"severity": self.severity, **own},
            "annotations": {"summary": self.summary, "cure": self.cure},
        }


ALERTS = (
    Alert(
        "StreammeshNoAgent",
        "max by (mesh, capability) (streammesh_tasks_waiting{}) > 0\n"
        "and max by (mesh, capability) (streammesh_capability_agents{}) == 0",
        "2m",
        "critical",
        "Tasks of {{ $labels.capability }} wait, and no live agent offers it",
        "start an agent that offers it; streammesh info",
    ),
    Alert(
        "StreammeshBacklogGrows",
        "max by (mesh, capability) (deriv(streammesh_tasks_waiting{}[15m])) > 0\n"
        "and max by (mesh, capability) (streammesh_tasks_waiting{})\n"
        "  > 1800 * max by (mesh, capability) (rate(streammesh_entries_finished_total{}[15m]))",
        "15m",
        "warning",
        "More than half an hour of work waits for {{ $labels.capability }}, and it grows",
        "start more agents, or look which limit holds them back; streammesh limits ls",
    ),
    Alert(
        "StreammeshTasksFail",
        "sum by (mesh, capability) (max by (mesh, capability, outcome) (\n"
        '  rate(streammesh_tasks_finished_total{mesh,outcome=~"failed|expired|dead"}[10m])))\n'
        "> 0.05 * sum by (mesh, capability) (max by (mesh, capability, outcome) (\n"
        "  rate(streammesh_tasks_finished_total{}[10m])))",
        "10m",
        "warning",
        "More than 5 % of the tasks of {{ $labels.capability }} fail",
        "streammesh dead ls -c {{ $labels.capability }}",
    ),
    Alert(
        "StreammeshDeadLetters",
        'max by (mesh, capability) (increase(streammesh_tasks_finished_total{mesh,outcome="dead"}[10m])) > 0',
        "0m",
        "warning",
        "Tasks of {{ $labels.capability }} have become dead letters",
        "streammesh dead ls -c {{ $labels.capability }}; run them again when the cause is gone",
    ),
    Alert(
        "StreammeshAgentsDie",
        "max by (mesh, capability) (increase(streammesh_tasks_reclaimed_total{}[10m])) > 10",
        "0m",
        "warning",
        "Agents die with tasks of {{ $labels.capability }}",
        "streammesh agents members; look whether the system kills them for their memory",
    ),
    Alert(
        "StreammeshHeartbeatsLate",
        "max by (mesh) (streammesh_agent_heartbeat_age_seconds{}) > 60",
        "2m",
        "warning",
        "An agent was not heard for more than a minute",
        "streammesh agents ls; streammesh doctor",
    ),
    Alert(
        "StreammeshPausedForLong",
        "max by (mesh, capability) (streammesh_capability_paused{}) == 1\n"
        "and max by (mesh, capability) (streammesh_tasks_waiting{}) > 0",
        "1h",
        "warning",
        "{{ $labels.capability }} has been paused for an hour, and tasks wait",
        "streammesh caps resume {{ $labels.capability }}",
    ),
    Alert(
        "StreammeshRunsStuck",
        'max by (mesh) (streammesh_runs{mesh,state="stuck"}) > 0',
        "5m",
        "warning",
        "Runs are stuck: a person has to look",
        "streammesh run ls --state stuck, and explain one of them",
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
        "Tasks wait for the limit {{ $labels.limit }}, and none has started under it for 15 minutes",
        "streammesh limits show {{ $labels.limit }}: it may be closed, or its agents are gone",
    ),
    Alert(
        "StreammeshQuestionsWait",
        "max by (mesh) (streammesh_question_oldest_age_seconds{}) > 86400",
        "0m",
        "warning",
        "A run has waited for an answer for more than a day",
        "streammesh inbox ls",
    ),
    Alert(
        "StreammeshKeysUnreadable",
        "max by (mesh) (streammesh_unreadable_keys{}) > 0",
        "5m",
        "warning",
        "Keys of the mesh hold another type than they should",
        "streammesh doctor",
    ),
    Alert(
        "StreammeshNoNumbers",
        "absent(streammesh_agents{})",
        "5m",
        "critical",
        "Nobody exports the numbers of the mesh: no other alert can fire",
        "look at the console (streammesh web), and at the target in Prometheus",
    ),
)


def alert_rules(mesh: str, late: Mapping[str, float]) -> dict[str, Any]:
    """A file of rules for one mesh. ``late``: capability -> seconds that its tasks may wait."""
    rules = [alert.rule(mesh) for alert in (*ALERTS, *_late(late))]
    return {"groups": [{"name": f"streammesh {mesh}", "rules": rules}]}


def rules_text(file: Mapping[str, Any]) -> str:
    """The same in YAML, for people: every text is as in JSON, but the expressions."""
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


def _late(late: Mapping[str, float]) -> Iterator[Alert]:
    """Tasks that wait for too long: one alert for each capability with a bound of its own, and one for all others."""
    others = ",capability!~" + json.dumps("|".join(map(re.escape, late))) if late else ""
    own = {name: f",capability={json.dumps(name)}" for name in late}
    for labels, name, seconds in ((others, "", LATE), *((own[name], name, late[name]) for name in late)):
        yield Alert(
            "StreammeshTasksLate",
            f"max by (mesh, capability) (streammesh_task_oldest_age_seconds{{mesh{labels}}}) > {seconds:g}",
            "2m",
            "warning",
            f"A task of {{{{ $labels.capability }}}} has waited for more than {duration(seconds)}",
            "streammesh task ls -c {{ $labels.capability }} --state queued, and explain one of them",
            name,
        )
