"""Exports the metrics of a whole mesh in the Prometheus text format, as a single scrape target."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import attrgetter

from streammesh.inspection.doctor.storage_check import StorageHealth, read_storage_health
from streammesh.inspection.metrics.runnable_work import RunnableWork, is_complete, read_runnable_work
from streammesh.inspection.outbox_reports import OutboxStatus, read_outboxes
from streammesh.inspection.overview import MeshOverview, Overview
from streammesh.inspection.replicas import read_replicas
from streammesh.inspection.runs.run_listing import RunNumbers
from streammesh.inspection.runs.run_statistics import RUN_BOUNDS, RUN_ENDS, run_totals
from streammesh.inspection.server_memory import ServerMemory, read_server_memory
from streammesh.inspection.task_statistics import TaskStatistics
from streammesh.limits.limit_store import Limits, LimitState
from streammesh.registry.agent_info import queues_of
from streammesh.registry.missing_keys import missing_keys
from streammesh.runs.archive.queue import ArchiveQueue, Backlog
from streammesh.store.lenient_replies import list_of, number, whole
from streammesh.store.store import Store
from streammesh.text.printable import clean
from streammesh.wire.keys import Keys
from streammesh.wire.task_statistics import BOUNDS, ENDS

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
#: How many capabilities, and how many workflows, get their own histograms. The rest are folded into `other`.
LISTED = 200

#: Per-capability metrics: name, type, help text and the `CapabilityStatus` attribute.
_CAPABILITY = (
    ("tasks_waiting", "gauge", "Tasks that no agent has claimed.", "waiting"),
    ("tasks_in_flight", "gauge", "Tasks that an agent holds.", "running"),
    ("tasks_delayed", "gauge", "Tasks waiting for their scheduled time or their next attempt.", "delayed"),
    ("tasks_dead", "gauge", "Dead letters.", "dead"),
    ("task_oldest_age_seconds", "gauge", "Age of the oldest waiting task, or 0 if there is none.", "oldest"),
    ("capability_agents", "gauge", "Live agents that accept the capability's tasks.", "agents"),
    ("capability_paused", "gauge", "1 while the capability is paused.", "paused"),
    ("entries_added_total", "counter", "Tasks added to the queue, including retries.", "entered"),
    ("entries_finished_total", "counter", "Tasks removed from the queue, including retries.", "left"),
)
#: Counters that agents report: name, help text and the field in `{mesh}:totals:<capability>`.
_COUNTED = (
    ("tasks_started_total", "Attempts started.", "started"),
    ("task_retries_total", "Attempts that were followed by a retry.", "retried"),
    ("tasks_reclaimed_total", "Attempts that took over the task of a dead agent.", "reclaimed"),
    ("tasks_fenced_total", "Outcomes discarded because another attempt owned the task.", "stale"),
)
#: Counters per workflow: name, help text and the field in `{mesh}:tally:<workflow>`.
_RUN_COUNTERS = (
    ("local_steps_failed_total", "Local steps that failed after their last attempt.", "failed_steps"),
    ("run_cache_hits_total", "Wake-ups of runs with long journals that continued from memory.", "cache_hits"),
    ("run_cache_misses_total", "Wake-ups of runs with long journals that needed a replay.", "cache_misses"),
)
#: Metrics per SQL outbox: name, help text and the `OutboxStatus` attribute.
_OUTBOX = (
    ("outbox_waiting", "Outbox rows that wait to be sent.", "report.backlog"),
    ("outbox_oldest_age_seconds", "Age of the oldest waiting outbox row, or 0.", "report.oldest_age_s"),
    ("outbox_undeliverable", "Outbox rows that have an error and need an operator.", "report.undeliverable"),
    ("outbox_held_signals", "Outbox signals that wait for a failed run, or behind lost rows.", "report.held"),
    ("outbox_lost", "Sent rows that Redis has lost, and that wait for an operator.", "report.lost"),
    ("outbox_resent_total", "Sent rows that Redis has lost, and that a relay sent again by itself.", "resent"),
    ("outbox_rewound_seconds", "How far the database has gone back in time. Present for an hour.", "rewound_s"),
    ("outbox_relay_up", "1 if a relay has reported without an error in the last minute.", "working"),
    ("outbox_report_age_seconds", "Time since any relay reported.", "silent_s"),
)
#: Gauges per primary: name, help text and the `ServerMemory` attribute.
_MEMORY = (
    ("redis_memory_used_bytes", "Redis memory that counts toward maxmemory, including other data.", "used"),
    ("redis_memory_limit_bytes", "The maxmemory setting, or 0 if Redis has no limit.", "limit"),
)
_TIMES = (
    ("task_wait_seconds", "Time from queueing a task to the start of an attempt.", "wait"),
    ("task_duration_seconds", "Duration of an attempt.", "run"),
)


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric and its samples. Labels are capabilities, workflows, limits and states, never IDs.

    A sample is a name suffix, labels and a value. The suffix is `_bucket`, `_sum` or `_count` for a histogram, and
    empty otherwise.
    """

    name: str
    kind: str
    about: str
    samples: tuple[tuple[str, Mapping[str, str], float], ...]


async def read_metrics(store: Store, keys: Keys, overview: Overview, runs: RunNumbers) -> list[Metric]:
    """Read the remaining data for a scrape, and combine it with `overview` and `runs`."""
    totals = await TaskStatistics(store, keys).totals(status.capability for status in overview.capabilities)
    if overview.unsorted:
        delayed = await MeshOverview(store, keys).delayed()
        counted = tuple(replace(status, delayed=delayed[status.capability]) for status in overview.capabilities)
        overview = replace(overview, capabilities=counted)
    limits = await Limits(store, keys).all()
    found = metrics_of(overview, runs, totals, limits, await read_runnable_work(store, keys, overview, runs, limits))
    found += run_metrics(await run_totals(store, keys, runs.offered))
    found += archive_metrics(await ArchiveQueue(store, keys).backlog(overview.now_ms))
    found += storage_metrics(await read_storage_health(store, keys, overview))
    found += outbox_metrics(await read_outboxes(store, keys, overview.now_ms))
    found += memory_metrics(await read_server_memory(store, keys))
    found += replica_metrics(await read_replicas(store, keys), store.confirmations.default.replicas)
    return [*found, *await _questions(store, keys, overview.now_ms)]


def memory_metrics(servers: Sequence[ServerMemory]) -> list[Metric]:
    """Build the metrics of Redis memory. A value that a server hides has no sample."""
    found = []
    for name, help_text, attribute in _MEMORY:
        values = {server.name: getattr(server, attribute) for server in servers}
        samples = [("", {"server": key}, float(value)) for key, value in values.items() if value is not None]
        found.append(_metric(name, "gauge", help_text, samples))
    return found


def replica_metrics(replicas: Mapping[str, int], wanted: int) -> list[Metric]:
    """Build the metrics of each primary's replicas. ``wanted`` is the number in this client's durability level."""
    counts = [("", {"server": name}, float(count)) for name, count in replicas.items()]
    missing = [("", labels, max(0.0, wanted - count)) for _, labels, count in counts if wanted]
    return [
        _metric("redis_replicas", "gauge", "Replicas that are online and have reported in the last 5 seconds.", counts),
        _metric("redis_replicas_missing", "gauge", "Replicas that the durability level in this URL lacks.", missing),
    ]


def outbox_metrics(outboxes: Sequence[OutboxStatus]) -> list[Metric]:
    """Build the metrics of the SQL outboxes. An unknown value has no sample."""
    found = []
    for name, help_text, attribute in _OUTBOX:
        values = {outbox.report.name: attrgetter(attribute)(outbox) for outbox in outboxes}
        samples = [("", {"database": key}, float(value)) for key, value in values.items() if value is not None]
        found.append(_metric(name, "counter" if name.endswith("_total") else "gauge", help_text, samples))
    return found


def storage_metrics(health: StorageHealth) -> list[Metric]:
    return [
        _metric("storage_errors_total", "counter", "Failed calls to the external storage.", [("", {}, health.errors)]),
        _metric(
            "storage_failing_agents",
            "gauge",
            "Live agents that cannot use the external storage.",
            [("", {}, len(health.failing))],
        ),
    ]


def run_metrics(totals: Mapping[str, Mapping[str, int]]) -> list[Metric]:
    """Build the metrics of finished runs from each workflow's lifetime counters."""
    kept = {name: Counter(totals[name]) for name in sorted(totals)}
    ends = (("", {"workflow": name, "outcome": end}, kept[name][end]) for name in kept for end in RUN_ENDS)
    durations = _histograms("workflow", totals, "duration", RUN_BOUNDS)
    return [
        _metric("runs_finished_total", "counter", "Runs that have ended. A retried run counts at each end.", ends),
        _metric("run_duration_seconds", "histogram", "Time from the start of a run to its end.", durations),
        *(
            _metric(metric, "counter", about, [("", {"workflow": name}, kept[name][field]) for name in kept])
            for metric, about, field in _RUN_COUNTERS
        ),
    ]


def archive_metrics(backlog: Backlog) -> list[Metric]:
    """Build the metrics of the runs that are not archived yet."""
    gauges = (
        ("archive_waiting", "Finished runs that wait in Redis to be archived.", backlog.waiting),
        ("archive_oldest_age_seconds", "How long the oldest of these runs has waited, or 0.", backlog.oldest_s),
        ("archive_set_aside", "Finished runs that stay in Redis because archiving them failed.", backlog.set_aside),
    )
    return [_metric(name, "gauge", help_text, [("", {}, float(value))]) for name, help_text, value in gauges]


async def _questions(store: Store, keys: Keys, now_ms: int) -> list[Metric]:
    asks = [keys.asks(shard) for shard in range(keys.shards)]
    counts = await store.commands([("ZCARD", key) for key in asks])
    first = await store.commands([("ZRANGE", key, 0, 0, "WITHSCORES") for key in asks])
    oldest = min((number(entry[1]) for entry in map(list_of, first) if entry), default=now_ms)
    gauges = (
        ("questions_open", "Questions waiting for an answer.", sum(map(whole, counts))),
        ("question_oldest_age_seconds", "Age of the oldest open question, or 0.", max(0, now_ms - oldest) / 1000),
    )
    return [_metric(name, "gauge", help_text, [("", {}, float(value))]) for name, help_text, value in gauges]


def metrics_of(
    overview: Overview,
    runs: RunNumbers,
    totals: Mapping[str, Mapping[str, int]],
    limits: Sequence[LimitState],
    work: RunnableWork | None = None,
) -> list[Metric]:
    """Build the metrics from data that was already read. `totals` holds each capability's lifetime counters."""
    names = sorted(status.capability for status in overview.capabilities)
    found: list[Metric] = []

    def add(name: str, kind: str, help_text: str, samples: Iterable[tuple[Mapping[str, str], float | None]]) -> None:
        found.append(_metric(name, kind, help_text, [("", labels, float(value or 0)) for labels, value in samples]))

    statuses, offered = overview.capabilities, {name for agent in overview.agents for name in queues_of(agent)}
    for name, kind, help_text, attribute in _CAPABILITY:
        add(name, kind, help_text, (({"capability": s.capability}, getattr(s, attribute)) for s in statuses))
    orphaned = (({"capability": s.capability}, 0 if s.capability in offered else s.running) for s in statuses)
    add("tasks_orphaned", "gauge", "Claimed tasks of a capability that no live agent offers.", orphaned)
    _add_work(add, work or RunnableWork())
    for name, help_text, count in _COUNTED:
        add(name, "counter", help_text, (({"capability": c}, totals[c].get(count)) for c in names))
    ends = (({"capability": c, "outcome": end}, totals[c].get(end)) for c in names for end in ENDS)
    add("tasks_finished_total", "counter", "Tasks that have ended.", ends)
    for name, help_text, what in _TIMES:
        found.append(_metric(name, "histogram", help_text, _histograms("capability", totals, what, BOUNDS)))
    _add_limits(add, limits)
    _add_mesh(add, overview, runs)
    add("metrics_folded", "gauge", "Capabilities whose histograms are in `other`.", [({}, len(names[LISTED:]))])
    incomplete = not is_complete(overview, runs)
    add("metrics_incomplete", "gauge", "1 if some capabilities or workflows are missing.", [({}, incomplete)])
    return found


def _add_work(add: Callable[..., None], work: RunnableWork) -> None:
    tasks = (({"capability": name}, count) for name, count in sorted(work.tasks.items()))
    add("tasks_runnable", "gauge", "Tasks that are running or could start now. Use it for autoscaling.", tasks)
    runs = (({"workflow": name}, count) for name, count in sorted(work.runs.items()))
    add("runs_runnable", "gauge", "Runs that are executing or could continue now. Use it for autoscaling.", runs)
    help_text = "1 if no agent is alive while a timer is overdue, a run is queued, or an inbox or topic waits."
    add("wakeup_needed", "gauge", help_text, [({}, work.wakeup)])
    add("timer_overdue_seconds", "gauge", "How late the earliest timer or schedule is, or 0.", [({}, work.timer_age)])
    ages = (({"workflow": name}, age) for name, age in sorted(work.run_ages.items()))
    add("run_oldest_age_seconds", "gauge", "How long the oldest queued run has waited, or 0.", ages)
    unserved = (({"workflow": name}, count) for name, count in sorted(work.unserved_runs.items()))
    add("runs_unserved", "gauge", "Queued or claimed runs whose version no live agent has.", unserved)
    unread = (({"topic": topic, "subscription": name}, age) for (topic, name), age in sorted(work.topic_ages.items()))
    add("topic_oldest_age_seconds", "gauge", "Age of a subscription's oldest unread message, or 0.", unread)
    routed = max((ms / 1000 for _, _, ms in work.inboxes), default=0.0)
    add("routed_task_oldest_age_seconds", "gauge", "Longest wait of a task in an agent's inbox, or 0.", [({}, routed)])


def _add_limits(add: Callable[..., None], limits: Iterable[LimitState]) -> None:
    known = [({"limit": limit.name}, limit) for limit in limits]
    slots = [(labels, limit.concurrency) for labels, limit in known if limit.concurrency is not None and not limit.each]
    add("limit_slots", "gauge", "Tasks or runs that may run concurrently.", slots)
    used = ((labels, len(limit.holders) + limit.runs_holding) for labels, limit in known)
    add("limit_slots_used", "gauge", "Tasks or runs that hold a slot of the limit.", used)
    waiting = ((labels, limit.waiting) for labels, limit in known)
    add("limit_waiting", "gauge", "Tasks waiting in the capabilities that use the limit.", waiting)
    runs = ((labels, limit.runs_waiting) for labels, limit in known if limit.workflows)
    add("limit_runs_waiting", "gauge", "Runs waiting for a slot of the limit.", runs)
    pairs = (({**labels, "capability": name}, 1) for labels, limit in known for name in limit.capabilities)
    add("limit_capability", "gauge", "1 for each capability that uses the limit.", pairs)


def _add_mesh(add: Callable[..., None], overview: Overview, runs: RunNumbers) -> None:
    states = {"starting": 0, "ready": 0, "draining": 0, **overview.states()}
    add("agents", "gauge", "Live agents.", (({"state": state}, count) for state, count in states.items()))
    add("agent_slots", "gauge", "Slots of all live agents.", [({}, sum(agent.slots for agent in overview.agents))])
    add("agent_slots_busy", "gauge", "Slots in use.", [({}, sum(agent.busy for agent in overview.agents))])
    oldest = max((agent.age for agent in overview.agents), default=0.0)
    add("agent_heartbeat_age_seconds", "gauge", "Longest time since a live agent's last heartbeat.", [({}, oldest)])
    keyless = sum(bool(missing_keys(agent)) for agent in overview.agents)
    add("agents_missing_keys", "gauge", "Live agents that leave work waiting for an encryption key.", [({}, keyless)])
    add("runs", "gauge", "Open runs.", (({"state": state}, count) for state, count in runs.states.items()))
    refused = overview.refused.items()
    add("flow_limits_refused_total", "counter", "Rejections by flow limits.", (({"limit": n}, c) for n, c in refused))
    add("unreadable_keys", "gauge", "Keys with the wrong Redis type.", [({}, len(overview.unreadable))])


def _metric(name: str, kind: str, help_text: str, samples: Iterable[tuple[str, Mapping[str, str], float]]) -> Metric:
    return Metric(f"streammesh_{name}", kind, help_text, tuple(samples))


def _histograms(
    label: str, totals: Mapping[str, Mapping[str, int]], what: str, bounds: Sequence[float]
) -> Iterator[tuple[str, Mapping[str, str], float]]:
    """Yield a histogram for each name. They fold by name, because `other` would decrease whenever a busy name left."""
    kept: dict[str, Counter[str]] = {}
    for at, name in enumerate(sorted(totals)):
        kept.setdefault(name if at < LISTED else "other", Counter()).update(totals[name])
    for name, counts in kept.items():
        yield from histogram_samples({label: name}, counts, what, bounds)


def histogram_samples(
    labels: Mapping[str, str], counts: Mapping[str, float], what: str, bounds: Sequence[float]
) -> Iterator[tuple[str, Mapping[str, str], float]]:
    """Yield one histogram's samples. Prometheus requires cumulative buckets, unlike the stored ones."""
    texts = [f"{bound:g}" for bound in bounds]
    cumulative = list(accumulate(counts.get(f"{what}_to_{text}", 0) for text in (*texts, "inf")))
    for le, count in zip((*texts, "+Inf"), cumulative, strict=True):
        yield "_bucket", {**labels, "le": le}, float(count)
    yield "_sum", labels, counts.get(f"{what}_ms", 0) / 1000
    yield "_count", labels, float(cumulative[-1])


def prometheus_text(metrics: Iterable[Metric], mesh: str) -> str:
    """Render a scrape. Every sample has a `mesh` label, because one Prometheus may monitor several meshes."""
    lines: list[str] = []
    for metric in metrics:
        lines += (f"# HELP {metric.name} {metric.about}", f"# TYPE {metric.name} {metric.kind}")
        for suffix, labels, value in metric.samples:
            label_text = ",".join(f'{label}="{_escaped(text)}"' for label, text in {"mesh": mesh, **labels}.items())
            lines.append(f"{metric.name}{suffix}{{{label_text}}} {value:.15g}")
    return "\n".join([*lines, ""])


def _escaped(text: str) -> str:
    return clean(text).replace("\\", "\\\\").replace('"', '\\"')
