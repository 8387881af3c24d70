"""The numbers of a mesh in the text format of Prometheus: one target for all agents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from streammesh.inspection.overview import CapabilityStatus, MeshOverview, Overview
from streammesh.inspection.run_listing import RunNumbers
from streammesh.inspection.runnable_work import RunnableWork, read_runnable_work
from streammesh.inspection.task_statistics import TaskStatistics
from streammesh.limits.limit_store import Limits, LimitState
from streammesh.store.lenient_replies import list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.printable import clean
from streammesh.wire.task_statistics import BOUNDS, ENDS, bucket_names

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
#: The most capabilities that have numbers of their own; the others are one, ``other``.
LISTED = 200

#: Of each capability: name, type, meaning, and the number.
_CAPABILITY: tuple[tuple[str, str, str, Callable[[CapabilityStatus], float | None]], ...] = (
    ("tasks_waiting", "gauge", "Tasks that no agent has begun.", lambda one: one.waiting),
    ("tasks_in_flight", "gauge", "Tasks that an agent holds.", lambda one: one.running),
    ("tasks_delayed", "gauge", "Tasks that wait for their time, or for their next attempt.", lambda one: one.delayed),
    ("tasks_dead", "gauge", "Dead letters.", lambda one: one.dead),
    ("task_oldest_age_seconds", "gauge", "Age of the oldest task that waits; 0 without one.", lambda one: one.oldest),
    ("capability_agents", "gauge", "Live agents that take its tasks.", lambda one: one.agents),
    ("capability_paused", "gauge", "1 while it is paused.", lambda one: one.paused),
    ("entries_added_total", "counter", "Tasks that came; a retry is one more.", lambda o: o.entered),
    ("entries_finished_total", "counter", "Tasks that have left its queue; a retry is one more.", lambda one: one.left),
)  # fmt: skip
#: The same of what agents count: name, meaning, and the name in ``{mesh}:totals:<capability>``.
_COUNTED = (
    ("tasks_started_total", "Attempts that began.", "started"),
    ("task_retries_total", "Attempts that another one follows.", "retried"),
    ("tasks_reclaimed_total", "Attempts that took over the task of a dead agent.", "reclaimed"),
    ("tasks_fenced_total", "Outcomes that came when another attempt owned the task.", "stale"),
)
_TIMES = (
    ("task_wait_seconds", "From when a task is queued until an attempt begins.", "wait"),
    ("task_duration_seconds", "How long an attempt takes.", "run"),
)
#: The highest of them is the number of several capabilities; all others are added up.
_HIGHEST = frozenset(("task_oldest_age_seconds", "capability_paused"))
#: A missing sample is an error for KEDA.
_NEVER_FOLDED = frozenset(("tasks_runnable", "limit_capability"))

Sample = tuple[Mapping[str, str], float]


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric with its samples: labels and value. Labels are capabilities, limits and states, never ids.

    That of a histogram has three kinds of samples: ``suffix`` is `_bucket`, `_sum` or `_count`, else ''.
    """

    name: str
    kind: str
    about: str
    samples: tuple[tuple[str, Mapping[str, str], float], ...]


async def read_metrics(store: Store, keys: Keys, seen: Overview, runs: RunNumbers) -> list[Metric]:
    """The metrics of a mesh, of which the state was just ``seen``."""
    totals = await TaskStatistics(store, keys).totals(one.capability for one in seen.capabilities)
    if seen.unsorted:
        delayed = await MeshOverview(store, keys).delayed()
        counted = tuple(replace(one, delayed=delayed[one.capability]) for one in seen.capabilities)
        seen = replace(seen, capabilities=counted)
    limits = await Limits(store, keys).all()
    found = metrics_of(seen, runs, totals, limits, await read_runnable_work(store, keys, seen, runs, limits))
    return [*found, *await _questions(store, keys, seen.now_ms)]


async def _questions(store: Store, keys: Keys, now_ms: int) -> list[Metric]:
    asks = [keys.asks(shard) for shard in range(keys.shards)]
    counts = await store.commands([("ZCARD", key) for key in asks])
    first = await store.commands([("ZRANGE", key, 0, 0, "WITHSCORES") for key in asks])
    oldest = min((number(one[1]) for one in map(list_of, first) if one), default=now_ms)
    said = (
        ("questions_open", "Questions that wait for a person.", sum(map(whole, counts))),
        ("question_oldest_age_seconds", "Age of the oldest of them; 0 without one.", max(0, now_ms - oldest) / 1000),
    )
    return [_metric(name, "gauge", about, [("", {}, float(value))]) for name, about, value in said]


def metrics_of(
    seen: Overview,
    runs: RunNumbers,
    totals: Mapping[str, Mapping[str, int]],
    limits: Sequence[LimitState],
    work: RunnableWork | None = None,
) -> list[Metric]:
    """The metrics of one look at the mesh. ``totals``: capability -> what was counted of it."""
    ranked = sorted(seen.capabilities, key=lambda one: (-one.waiting - one.running - one.agents, one.capability))
    names = sorted(one.capability for one in seen.capabilities)
    # Gauges fold the idlest capabilities. Counters fold by name: `other` would decrease whenever a capability left it.
    folded = {"gauge": _beyond([one.capability for one in ranked]), "counter": _beyond(names)}
    if seen.known > len(names):
        # Not all capabilities were read, and the next read may get different ones.
        names = names[:LISTED]
    found: list[Metric] = []

    def add(name: str, kind: str, about: str, samples: Iterable[tuple[Mapping[str, str], float | None]]) -> None:
        said = [(labels, float(value or 0)) for labels, value in samples]
        if name not in _NEVER_FOLDED:
            said = list(_fold(said, folded[kind], max if name in _HIGHEST else sum))
        found.append(_metric(name, kind, about, [("", *one) for one in said]))

    counted = set(names)
    for name, kind, about, read in _CAPABILITY:
        some = (one for one in seen.capabilities if kind == "gauge" or one.capability in counted)
        add(name, kind, about, (({"capability": one.capability}, read(one)) for one in some))
    _add_work(add, work or RunnableWork())
    for name, about, count in _COUNTED:
        add(name, "counter", about, (({"capability": one}, totals[one].get(count)) for one in names))
    ends = (({"capability": one, "outcome": end}, totals[one].get(end)) for one in names for end in ENDS)
    add("tasks_finished_total", "counter", "Tasks that have ended.", ends)
    for name, about, what in _TIMES:
        found.append(_histogram(name, about, what, totals, names, folded["counter"]))
    _add_limits(add, limits)
    _add_mesh(add, seen, runs)
    add("metrics_folded", "gauge", "Capabilities that are counted as one, `other`.", [({}, len(ranked[LISTED:]))])
    return found


def _beyond(names: Sequence[str]) -> set[str]:
    """The capabilities to fold. A real capability named `other` joins them, or its series would appear twice."""
    return {*names[LISTED:], "other"} if names[LISTED:] else set()


def _add_work(add: Callable[..., None], work: RunnableWork) -> None:
    tasks = (({"capability": name}, count) for name, count in sorted(work.tasks.items()))
    add("tasks_runnable", "gauge", "Tasks that are running or could start now: scale agents by it.", tasks)
    runs = (({"workflow": name}, count) for name, count in sorted(work.runs.items()))
    add("runs_runnable", "gauge", "Runs that are executing or could continue now: scale agents by it.", runs)
    about = "1 if no agent is alive while a timer is overdue, a run is queued or an inbox has entries."
    add("wakeup_needed", "gauge", about, [({}, work.wakeup)])


def _add_limits(add: Callable[..., None], limits: Iterable[LimitState]) -> None:
    known = [({"limit": one.name}, one) for one in limits]
    bounded = [(labels, one) for labels, one in known if one.concurrency is not None and not one.each]
    add("limit_slots", "gauge", "Tasks that may run at once.", ((labels, one.concurrency) for labels, one in bounded))
    used = ((labels, len(one.holders)) for labels, one in known)
    add("limit_slots_used", "gauge", "Tasks that run under the limit.", used)
    waiting = ((labels, one.waiting) for labels, one in known)
    add("limit_waiting", "gauge", "Tasks in the lines of its capabilities.", waiting)
    pairs = (({**labels, "capability": name}, 1) for labels, one in known for name in one.capabilities)
    add("limit_capability", "gauge", "1 for each capability that has the limit.", pairs)


def _add_mesh(add: Callable[..., None], seen: Overview, runs: RunNumbers) -> None:
    states = {"starting": 0, "ready": 0, "draining": 0, **seen.states()}
    add("agents", "gauge", "Live agents.", (({"state": state}, count) for state, count in states.items()))
    add("agent_slots", "gauge", "Slots of all live agents.", [({}, sum(one.slots for one in seen.agents))])
    add("agent_slots_busy", "gauge", "Those in use.", [({}, sum(one.busy for one in seen.agents))])
    oldest = max((one.age for one in seen.agents), default=0.0)
    add("agent_heartbeat_age_seconds", "gauge", "Age of the oldest last beat of a live agent.", [({}, oldest)])
    add("runs", "gauge", "Open runs.", (({"state": state}, count) for state, count in runs.states.items()))
    refused = seen.refused.items()
    add("flow_limits_refused_total", "counter", "Refused by limits of flows.", (({"limit": n}, c) for n, c in refused))
    add("unreadable_keys", "gauge", "Keys that hold another type than they should.", [({}, len(seen.unreadable))])


def _metric(name: str, kind: str, about: str, samples: Iterable[tuple[str, Mapping[str, str], float]]) -> Metric:
    return Metric(f"streammesh_{name}", kind, about, tuple(samples))


def _fold(samples: Sequence[Sample], folded: set[str], together: Callable[[list[float]], float]) -> Iterator[Sample]:
    """The samples, with those of the capabilities in ``folded`` as one, whose capability is ``other``."""
    others: dict[tuple[tuple[str, str], ...], list[float]] = {}
    for labels, value in samples:
        if labels.get("capability") in folded:
            others.setdefault(tuple({**labels, "capability": "other"}.items()), []).append(value)
        else:
            yield labels, value
    for pairs, values in others.items():
        yield dict(pairs), together(values)


def _histogram(
    name: str, about: str, what: str, totals: Mapping[str, Mapping[str, int]], names: Iterable[str], folded: set[str]
) -> Metric:
    """Each class of times also counts all shorter ones, as Prometheus wants it."""
    buckets, sums, counts = [], [], []
    for one in names:
        steps = list(accumulate(totals[one].get(bucket, 0) for bucket in bucket_names(what)))
        bounds = [*(f"{bound:g}" for bound in BOUNDS), "+Inf"]
        buckets += [({"capability": one, "le": le}, float(n)) for le, n in zip(bounds, steps, strict=True)]
        sums.append(({"capability": one}, totals[one].get(f"{what}_ms", 0) / 1000))
        counts.append(({"capability": one}, float(steps[-1])))
    parts = (("_bucket", buckets), ("_sum", sums), ("_count", counts))
    samples = [(suffix, *one) for suffix, some in parts for one in _fold(some, folded, sum)]
    return _metric(name, "histogram", about, samples)


def prometheus_text(metrics: Iterable[Metric], mesh: str) -> str:
    """One scrape. Every sample has the name of the ``mesh``: one Prometheus may have several."""
    lines: list[str] = []
    for one in metrics:
        lines += (f"# HELP {one.name} {one.about}", f"# TYPE {one.name} {one.kind}")
        for suffix, labels, value in one.samples:
            said = ",".join(f'{label}="{_escaped(text)}"' for label, text in {"mesh": mesh, **labels}.items())
            lines.append(f"{one.name}{suffix}{{{said}}} {value:.15g}")
    return "\n".join([*lines, ""])


def _escaped(text: str) -> str:
    return clean(text).replace("\\", "\\\\").replace('"', '\\"')
