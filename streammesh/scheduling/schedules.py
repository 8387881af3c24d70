"""Schedules: workflows and tasks that are started at set times, each occurrence once, by any live agent.

A schedule is a record in the shard of its name, and a member of that shard's due work. Every agent watches the due
work. The agent that finds a schedule there computes in Python which occurrences are due; one script starts them and
sets the next time, unless another agent has done so meanwhile. The id of the started run or task is made of the name
and the time, `<name>~20261122T070000Z`: neither a crash at any point nor a second agent can start an occurrence twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Literal, TypedDict
from zlib import crc32

from streammesh.declarations.declared import RemoteFunction, checked_payload
from streammesh.errors import InvalidSchedule, MeshError, ScheduleNotFound
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.registry import Registry
from streammesh.scheduling.record import ScheduleRecord
from streammesh.scheduling.recurrence import Recurrence, zone_of
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, number, whole
from streammesh.store.store import Store
from streammesh.wire import option_checks
from streammesh.wire.deduplication import Debounce, Deduplication, Unique, deduplication
from streammesh.wire.keys import Keys
from streammesh.wire.limit_options import TaskKey, gate_pairs
from streammesh.wire.names import check_name, new_id
from streammesh.wire.option_checks import one_of, seconds
from streammesh.wire.printable import logger
from streammesh.wire.retention import RUN_RETENTION
from streammesh.wire.text_checks import is_text, plain

#: How late, in seconds, an occurrence may be and is still in time.
GRACE = 60.0
#: The most missed occurrences that are looked at, and that `missed="all"` starts.
LOOKED = 1000
CAUGHT_UP = 100

OVERLAPS = ("skip", "allow", "replace")
MISSED = ("latest", "skip", "all")

_log = logger("streammesh.agent")


class ScheduleOptions(TypedDict, total=False):
    """Options of a schedule besides its times, as in `Mesh.schedule`."""

    input: Mapping[str, Any] | None
    overlap: Literal["skip", "allow", "replace"]
    missed: Literal["latest", "skip", "all"]
    start: datetime | None
    end: datetime | None
    jitter: float | timedelta
    key: TaskKey | None
    cost: float | None
    unique: str | Unique | None
    debounce: float | timedelta | Debounce | None


class ScheduleTerms(ScheduleOptions, total=False):
    """All options of `Mesh.schedule`: what is started, and when."""

    workflow: str | RemoteFunction[..., Any] | None
    task: str | RemoteFunction[..., Any] | None
    version: int
    cron: str | None
    every: float | timedelta | None
    tz: str


class Schedule:
    """A handle on one schedule; ``verdict`` says what the call that returned it did:
    created, changed, unchanged, or '' if it only read."""

    __slots__ = ("_schedules", "name", "verdict")

    def __init__(self, schedules: Schedules, name: str, verdict: str = "") -> None:
        self._schedules = schedules
        self.name = name
        self.verdict = verdict

    async def record(self) -> ScheduleRecord:
        """The record of the schedule. Raises ScheduleNotFound."""
        return (await self._schedules.read(self.name))[1]

    async def next(self, count: int = 1) -> list[datetime]:
        """Up to ``count`` occurrences from now on, in its time zone; also of a paused one. Raises ScheduleNotFound."""
        return await self._schedules.next(self.name, count)

    async def pause(self, *, by: str = "client") -> str:
        """Start nothing until `resume`; returns 'ok' or 'unchanged <state>'. Raises ScheduleNotFound."""
        return await self._schedules.act(self.name, "pause", by)

    async def resume(self, *, by: str = "client") -> str:
        """End a pause: the next occurrence is the first from now on. Returns 'ok' or 'unchanged <state>'. Raises
        ScheduleNotFound.
        """
        return await self._schedules.act(self.name, "resume", by)

    async def run_now(self, *, by: str = "client") -> str:
        """Start one at once, even if another one runs or the schedule is paused; returns the id of the run or task.
        Raises ScheduleNotFound."""
        return await self._schedules.run_now(self.name, by)

    async def remove(self, *, by: str = "client") -> bool:
        """Remove the schedule; the runs and tasks that it has started go on. False when it was gone already."""
        return await self._schedules.remove(self.name, by)

    def __repr__(self) -> str:
        return f"Schedule({self.name!r})"


class Schedules:
    """The schedules of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    def named(self, name: str) -> Schedule:
        """A handle on a schedule by its name; this does not check that the schedule is there."""
        return Schedule(self, check_name(name, "schedule"))

    @staticmethod
    def check_terms(terms: Mapping[str, object]) -> None:
        """Raise InvalidSchedule for a name that is not among the `ScheduleTerms`."""
        option_checks.known_only(terms, ScheduleTerms.__annotations__, "schedule", error=InvalidSchedule)

    async def put(
        self,
        name: str,
        *,
        workflow: str | RemoteFunction[..., Any] | None = None,
        task: str | RemoteFunction[..., Any] | None = None,
        cron: str | None = None,
        every: float | timedelta | None = None,
        tz: str = "UTC",
        input: Mapping[str, Any] | None = None,
        version: int | None = None,
        overlap: str = "skip",
        missed: str = "latest",
        start: datetime | None = None,
        end: datetime | None = None,
        jitter: float | timedelta = 0.0,
        key: TaskKey | None = None,
        cost: float | None = None,
        unique: str | Unique | None = None,
        debounce: float | timedelta | Debounce | None = None,
        declared: str = "",
        replaces: str = "",
    ) -> Schedule:
        """Make a schedule, or change it; see `Mesh.schedule`. ``declared`` names the agent that declares it. Where
        another agent than ``replaces`` has done that before, nothing changes, and the verdict is 'taken'."""
        name = check_name(name, "schedule")
        target = _target(workflow, task, version, input)
        rhythm, rules, jitter = timing(
            cron=cron, every=every, tz=tz, overlap=overlap, missed=missed, start=start, end=end, jitter=jitter
        )
        options, once = task_options(task, input or {}, key, cost, unique, debounce)
        if once is not None and self._keys.shard_of(once.key) != self._keys.shard_of(name):
            raise InvalidSchedule(
                f"the unique key {once.key!r} is in another shard of this mesh than schedule {name}, whose tasks live "
                f"with it; give it the key {name!r}, or one that begins with {name}: (a colon)"
            )
        now, known = await self._look(name)
        # An interval restarts only if its length changes.
        anchor = whole(known.get("anchor")) if whole(known.get("every")) * 1000 == rhythm.every else 0
        rhythm = replace(rhythm, anchor=anchor if 0 < anchor <= now else now // 1000 * 1000)
        definition = {
            **target,
            **_rhythm_fields(rhythm),
            **rules,
            "jitter": f"{jitter:g}" if jitter else "",
            "declared": declared,
            **options,
        }
        word: str = await self._store.run(
            "schedule_put",
            self._shard(name),
            [
                name,
                *_timed(name, rhythm.first_after(now), jitter),
                rhythm.anchor,
                replaces,
                *(part for pair in definition.items() for part in pair),
            ],
        )
        return Schedule(self, name, word)

    async def read(self, name: str) -> tuple[int, ScheduleRecord]:
        """The server's clock in ms, and the record. Raises ScheduleNotFound."""
        key = self._keys.schedule(check_name(name, "schedule"))
        # Plain commands, so that a user who may only read can call this.
        time, flat = await self._store.commands([("TIME",), ("HGETALL", key)])
        if isinstance(flat, Exception):
            raise InvalidSchedule(f"schedule {name} cannot be read: {key} holds something else; look at it, and DEL it")
        now, fields = (
            int(time[0]) * 1000 + int(time[1]) // 1000 + await self._store.ahead(self._keys.clock()),
            fields_of(flat),
        )
        if not fields:
            raise ScheduleNotFound(f"there is no schedule {name}: never made in this mesh, or removed")
        return now, ScheduleRecord(name, fields)

    async def all(self) -> list[ScheduleRecord]:
        """Every schedule, by name. One that is removed meanwhile may be missing."""
        found = []
        for shard in range(self._keys.shards):
            index = ("SMEMBERS", self._keys.schedules(shard))
            names, flats = await self._store.each(index, ("HGETALL", f"{self._keys.prefix(shard)}schedule:*"))
            found += [
                ScheduleRecord(str(name), {"state": "unreadable"} if isinstance(flat, Exception) else fields_of(flat))
                for name, (flat,) in zip(names, flats, strict=True)
                if flat
            ]
        return sorted(found, key=lambda one: one.name)

    async def unserved(self, agents: Iterable[AgentInfo]) -> list[ScheduleRecord]:
        """Active schedules whose workflow, in its version, or whose capability none of ``agents`` has."""
        known = _served(agents)
        return [one for one in await self.all() if one.state == "active" and (one.kind, _versioned(one)) not in known]

    async def stale(self, agents: Collection[AgentInfo]) -> list[ScheduleRecord]:
        """The `undeclared` schedules whose service is running: one of ``agents`` has the name of the declaring agent,
        or offers the schedule's workflow or capability. A service that is scaled to zero has no stale schedules."""
        names = {one.name for one in agents}
        served = {(kind, name.partition("@")[0]) for kind, name in _served(agents)}
        found = await self.undeclared(agents)
        return [one for one in found if one.fields["declared"] in names or (one.kind, one.target) in served]

    async def undeclared(self, agents: Iterable[AgentInfo]) -> list[ScheduleRecord]:
        """Schedules that an agent once declared and that none of ``agents`` declares."""
        declared = {name for one in agents for name in one.schedules}
        return [one for one in await self.all() if "declared" in one.fields and one.name not in declared]

    async def next(self, name: str, count: int) -> list[datetime]:
        """Up to ``count`` occurrences from now on, in the schedule's time zone. Raises ScheduleNotFound."""
        now, record = await self.read(name)
        zone = zone_of(record.rhythm.tz)
        since = int(record.fields["next"]) - 1 if "next" in record.fields else now
        return [
            datetime.fromtimestamp(at / 1000, UTC).astimezone(zone) for at in islice(record.rhythm.after(since), count)
        ]

    async def act(self, name: str, verb: str, by: str) -> str:
        """pause or resume; 'ok' or 'unchanged <state>'. Raises ScheduleNotFound."""
        while True:
            now, record = await self.read(name)
            first = record.rhythm.first_after(now) if verb == "resume" else None
            args = [name, verb, by, record.fields.get("revision", ""), *_timed(name, first, _jitter(record))]
            word: str = await self._store.run("schedule_act", self._shard(name), args)
            if word != "stale":
                return self._found(name, word)

    async def run_now(self, name: str, by: str) -> str:
        """Start one at once; returns its id. Raises ScheduleNotFound."""
        now, record = await self.read(name)
        id = f"{name}~{_stamp(now)}.{new_id()[-6:]}"
        word: str = await self._store.run("schedule_act", self._shard(name), [name, "run", by, "", id, _iso(now)])
        if word == "unusable":
            raise self._unusable(record)
        # A task that is unique or debounced may be there already.
        return self._found(name, word).partition("other ")[2] or id

    async def remove(self, name: str, by: str) -> bool:
        """Remove a schedule; False when it was gone already."""
        word: str = await self._store.run(
            "schedule_act", self._shard(check_name(name, "schedule")), [name, "remove", by, ""]
        )
        return word == "ok"

    # -- for agents

    async def fire(self, name: str) -> float | None:
        """Start the occurrences whose time has come; returns seconds until the next one is due, None when there is
        none.

        Any number of agents may call this at once: one of them starts the occurrences, the others change nothing.
        """
        now, fields = await self._look(name)
        record = ScheduleRecord(name, fields)
        starts: list[Any] = []
        left_out, following, stranded = 0, None, ""
        if "next" in fields:
            expected, rhythm, jitter = int(fields["next"]), record.rhythm, _jitter(record)
            if _due(name, expected, jitter) > now:
                return (_due(name, expected, jitter) - now) / 1000
            due = [at for at in rhythm.newest(expected, now, LOOKED) if _due(name, at, jitter) <= now] or [expected]
            following = rhythm.first_after(due[-1])
            wanted = due[-CAUGHT_UP:] if fields.get("missed") == "all" else due[-1:]
            if fields.get("missed") == "skip" and now > _due(name, due[-1], jitter) + GRACE * 1000:
                wanted = []
            left_out = len(due) - len(wanted)
            if wanted and record.last and "changed_at" in fields and fields.get("overlap") == "skip":
                stranded = await self._stranded(record)
            starts = [word for at in wanted for word in (f"{name}~{_stamp(at)}", _iso(at))]
        word: str = await self._store.run(
            "schedule_fire",
            self._shard(name),
            [
                name,
                fields.get("revision", ""),
                fields.get("next", ""),
                *_timed(name, following, _jitter(record)),
                int(RUN_RETENTION * 1000),
                left_out,
                *starts,
                *([stranded] if stranded else []),
            ],
        )
        if word == "unusable":
            raise self._unusable(record)
        if word == "ok" and stranded:
            said = "schedule %s no longer waits for %s, which no live agent can execute; cancel it if it is obsolete"
            _log.warning(said, name, stranded)
        return None if following is None else max(0.0, (_due(name, following, _jitter(record)) - now) / 1000)

    async def _stranded(self, record: ScheduleRecord) -> str:
        """The ID of the last occurrence if it waits for a former target that no live agent has, such as a workflow
        version that was rolled back, else ''. With ``overlap="skip"`` it would block the schedule forever."""
        key = (self._keys.run if record.kind == "workflow" else self._keys.task)(record.last)
        reply = await self._store.look("HMGET", key, "state", "capability", "version")
        state, name, version = reply or (None, None, None)
        target = name if version in (None, "1") else f"{name}@{version}"
        if state not in ("queued", "running") or target == _versioned(record):
            return ""
        served = _served(await Registry(self._store, self._keys).agents())
        return "" if (record.kind, target) in served else record.last

    async def check(self, name: str) -> None:
        """Compute the next time of the schedule again, where a clock that was ahead had set it too late."""
        now, fields = await self._look(name)
        record = ScheduleRecord(name, fields)
        if "next" not in fields:
            return
        rhythm = record.rhythm
        if rhythm.anchor > now:
            rhythm = replace(rhythm, anchor=now // 1000 * 1000)
            await self._store.command("HSET", self._keys.schedule(name), "anchor", rhythm.anchor)
        following = rhythm.first_after(now)
        if following is not None and following < int(fields["next"]):
            times = _timed(name, following, _jitter(record))
            args = [name, fields.get("revision", ""), fields["next"], *times, int(RUN_RETENTION * 1000), 0]
            await self._store.run("schedule_fire", self._shard(name), args)

    # -- the rest

    def _shard(self, name: str) -> list[str]:
        return [self._keys.prefix(self._keys.shard_of(name))]

    async def _look(self, name: str) -> tuple[int, dict[str, str]]:
        now, flat = await self._store.run("schedule_read", self._shard(name), [name])
        return int(now), dict(zip(flat[::2], flat[1::2], strict=True))

    def _found(self, name: str, word: str) -> str:
        if word == "missing":
            raise ScheduleNotFound(f"there is no schedule {name}: it was removed meanwhile")
        return word

    def _unusable(self, record: ScheduleRecord) -> MeshError:
        key = self._keys.tasks(record.target, shard=self._keys.shard_of(record.name))
        return MeshError(
            f"schedule {record.name} can start nothing: the key {key} is not a stream; look at it, and DEL it"
        )


def task_options(
    task: str | RemoteFunction[..., Any] | None,
    input: Mapping[str, Any],
    key: TaskKey | None,
    cost: float | None,
    unique: str | Unique | None,
    debounce: float | timedelta | Debounce | None,
) -> tuple[dict[str, str], Deduplication | None]:
    """The fields of a schedule that say how its tasks are enqueued, and how they are deduplicated. Raises ConfigError,
    InvalidPayload."""
    found = dict.fromkeys(("key", "cost", "unique", "debounce"), "")
    if key is None and cost is None and unique is None and debounce is None:
        return found, None
    if task is None:
        raise InvalidSchedule("key=, cost=, unique= and debounce= are for a task=; leave them out for a workflow")
    gates = gate_pairs(key, cost)
    found |= zip(gates[::2], gates[1::2], strict=True)
    if unique is None and debounce is None:
        return found, None
    once = deduplication(unique, debounce, check_name(task, "capability"), key, input)
    return found | dict([once.pair]), once


def timing(
    *,
    cron: str | None = None,
    every: float | timedelta | None = None,
    tz: str = "UTC",
    overlap: str = "skip",
    missed: str = "latest",
    start: datetime | None = None,
    end: datetime | None = None,
    jitter: float | timedelta = 0.0,
    **_: object,
) -> tuple[Recurrence, dict[str, str], float]:
    """When a schedule with these options starts, its rules, and its jitter in seconds. Raises InvalidSchedule."""
    span = 0.0 if every is None else seconds(every, "every", least=1.0, error=InvalidSchedule)
    for option, text in (("cron", "" if cron is None else cron), ("tz", tz)):
        if not is_text(text):
            raise InvalidSchedule(f"{option}={text!r:.80} is not usable: expected a text")
    rules = {
        "overlap": one_of(overlap, "overlap", OVERLAPS, error=InvalidSchedule),
        "missed": one_of(missed, "missed", MISSED, error=InvalidSchedule),
    }
    rhythm = Recurrence(plain(cron or ""), round(span * 1000), plain(tz), 0, _given(start, "start"), _given(end, "end"))
    rhythm.check()
    # The server counts in ms: a finer jitter has no effect.
    return rhythm, rules, round(seconds(jitter, "jitter", most=86_400, error=InvalidSchedule), 3)


def _target(
    workflow: str | RemoteFunction[..., Any] | None,
    task: str | RemoteFunction[..., Any] | None,
    version: int | None,
    input: Mapping[str, Any] | None,
) -> dict[str, str | int | bytes]:
    """The fields that say what a schedule starts."""
    if (workflow is None) == (task is None):
        raise InvalidSchedule("a schedule starts either a workflow= or a task=; give one of them")
    if version is None:
        # A declared function has a version of its own.
        version = next((one.version for one in getattr(workflow, "__streammesh__", ()) if one.kind == "workflow"), 1)
    version = option_checks.whole(version, "version", least=1, error=InvalidSchedule)
    kind, callee = ("capability", task) if workflow is None else ("workflow", workflow)
    fields = checked_payload(kind, callee, input)
    return {
        "workflow": check_name(workflow, "workflow") if workflow is not None else "",
        "version": version if workflow is not None else "",
        "task": check_name(task, "capability") if task is not None else "",
        "input": codec.encode(fields),
        "digest": codec.digest(codec.encode(fields, sort=True)),
    }


def _rhythm_fields(rhythm: Recurrence) -> dict[str, str | int]:
    """The fields that say when."""
    return {
        "cron": rhythm.cron,
        "every": rhythm.every // 1000 or "",
        "tz": rhythm.tz,
        "start": "" if rhythm.start is None else _iso(rhythm.start),
        "end": "" if rhythm.end is None else _iso(rhythm.end),
    }


def _timed(name: str, at: int | None, jitter: float) -> tuple[str | int, str | int]:
    """An occurrence in the format of the scripts, and when it is due."""
    return ("", "") if at is None else (at, _due(name, at, jitter))


def _due(name: str, at: int, jitter: float) -> int:
    """When the occurrence ``at`` is to be started: the same for everybody who asks."""
    return at + (crc32(f"{name}:{at}".encode()) % int(jitter * 1000) if jitter else 0)


def _served(agents: Iterable[AgentInfo]) -> set[tuple[str, str]]:
    """('task', capability) and ('workflow', name[@version]) for everything that ``agents`` offer."""
    found: set[tuple[str, str]] = set()
    for agent in agents:
        found.update(("task", name) for name in agent.capabilities)
        found.update(("workflow", name) for name in agent.fields.get("workflows", "").split())
    return found


def _versioned(record: ScheduleRecord) -> str:
    version = record.fields.get("version", "1")
    return record.target if version == "1" else f"{record.target}@{version}"


def _jitter(record: ScheduleRecord) -> float:
    return number(record.fields.get("jitter"))


def _given(moment: Any, what: str) -> int | None:
    if moment is None:
        return None
    if not isinstance(moment, datetime) or moment.tzinfo is None:
        raise InvalidSchedule(f"{what}={moment!r} is not usable: expected a datetime with a time zone")
    return int(moment.timestamp()) * 1000


def _iso(ms: int) -> str:
    return datetime.fromtimestamp(ms // 1000, UTC).isoformat().replace("+00:00", "Z")


def _stamp(ms: int) -> str:
    return datetime.fromtimestamp(ms // 1000, UTC).strftime("%Y%m%dT%H%M%SZ")
