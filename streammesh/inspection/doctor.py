"""Is this mesh fit for work? Findings, each with its cure. Read-only."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Collection
from itertools import zip_longest
from typing import Any

from streammesh.inspection.limit_explain import holders_of
from streammesh.inspection.overview import MeshOverview, Overview
from streammesh.inspection.run_listing import RunListing
from streammesh.inspection.server_checks import Finding
from streammesh.limits.limit_store import Limits, LimitState
from streammesh.runs.lost_waits import LostWaits
from streammesh.scheduling.schedules import Schedules
from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import GROUP, LANES, Keys
from streammesh.wire.times import duration

__all__ = [
    "examine_mesh",
]


#: Keys that are searched for streams that no agent knows.
SCANNED = 50_000
#: Events that are searched for entries that were set aside, the newest in each shard, and for how many ms back.
TAIL = 10_000
TOLD_FOR = 3_600_000
#: Tasks of one key in a line, from which on it is said that other keys wait behind them.
CROWD = 100
#: For how many ms one task holds a limit alone before that is told.
LONG = 300_000
#: For how long, in ms, nothing is heard of the member of a topic's group that is gone.
AWAY = 60_000
_LOOK_AT_KEY = (
    "look at it: redis-cli TYPE KEY, XINFO STREAM KEY; where it holds something else, or its ids are used up, DEL it"
)
#: Kind of event -> what happened, and the cure.
_ASIDE = {
    "key.unusable": (
        "writes that a key did not take",
        _LOOK_AT_KEY,
    ),
    "stream.unusable": (
        "reads and letters that a stream did not serve",
        _LOOK_AT_KEY,
    ),
    "stream.entry_too_large": (
        "entries that were too large to reach an agent",
        "streammesh dead ls --error too_large; find who adds such, and let it pass a name of the data instead",
    ),
    "stream.entry_lost": (
        "entries that were gone while an agent held them",
        "find who runs XDEL or XTRIM on that stream; streammesh task cancel is the way to take a task away",
    ),
    "stream.group_recreated": (
        "groups that had gone, and were made anew",
        "find who deletes keys, or what lost data (FLUSHALL, a restart without an append-only file)",
    ),
    "due.set_aside": (
        "elements of {mesh}:due that are none of the mesh's, or whose record is none",
        "find who writes to that key",
    ),
    "inbox.set_aside": ("elements of {mesh}:inboxes that are no agent's id", "find who writes to that key"),
    "agent.set_aside": ("elements of {mesh}:agents that are no agent's id", "find who writes to that key"),
    "topic.poison": (
        "messages that killed their subscribers, and were given up",
        "streammesh dead ls; mend the handler",
    ),
    "clock.went_back": (
        "times that the server's clock went back",
        "let NTP slew the server's clock, never step it; what was set ahead meanwhile is set right",
    ),
    "agents.held": (
        "times that more than half of the agents went silent at once",
        "look at the line to the server, and at its load",
    ),
}


async def examine_mesh(store: Store, keys: Keys, *, brief: bool = False) -> list[Finding]:
    """The mesh: agents, sweep, tasks that nobody can do, streams and consumers that are out of order.

    ``brief`` leaves out what many keys or events have to be read for: a page is made again and again.
    """
    seen = await MeshOverview(store, keys).overview()
    sweep, aside, runs, schedules, limits, topics, streams = await asyncio.gather(
        _sweep(store, keys, seen),
        _aside(store, keys, seen.now_ms, 1 if brief else TAIL // 1000),
        _runs(store, keys),
        _schedules(store, keys, seen),
        _limits(store, keys, seen.now_ms),
        _topics(store, keys),
        _streams(store, keys, seen, brief),
    )
    return [
        *_unreadable(seen),
        *_agents(seen),
        *sweep,
        *aside,
        *_work(seen),
        *runs,
        *schedules,
        *limits,
        *topics,
        *streams,
    ]


def _unreadable(seen: Overview) -> list[Finding]:
    return [
        Finding(
            "unreadable",
            "fault",
            f"the key {key} holds something else than it should: what needs it stands still",
            f"look at it: redis-cli TYPE '{key}'; then DEL it",
        )
        for key in seen.unreadable
    ]


def _agents(seen: Overview) -> list[Finding]:
    states = ", ".join(f"{count} {state}" for state, count in sorted(seen.states().items()))
    if not seen.agents:
        return [Finding("agents", "note", "none is alive", "streammesh agent --app MODULE:AGENT")]
    found = [Finding("agents", "ok", states)]
    for agent in seen.agents:
        if failing := agent.fields.get("failing"):
            text = f"{agent.id} cannot claim work: its claim loop keeps failing with {failing}"
            found.append(Finding("claims", "fault", text, "read the error in the agent's log"))
        if deaf := agent.fields.get("deaf"):
            text = f"{agent.id} hears none: all slots for them are taken, by handlers of {deaf}"
            found.append(
                Finding("messages", "fault", text, "give what these handlers wait for a timeout, and restart the agent")
            )
        if agent.behind:
            many, some = len(agent.behind), ", ".join(agent.behind[:4])
            text = f"{many} of {agent.slots} of {agent.id} are taken by code that goes on after its attempt: {some}"
            cure = (
                "let it end when it is cancelled (no `except BaseException` round an await; in a thread look at "
                "ctx.cancel_requested), and restart the agent"
            )
            found.append(Finding("slots", "fault" if many >= agent.slots else "note", text, cure))
    return found


async def _sweep(store: Store, keys: Keys, seen: Overview) -> list[Finding]:
    found = []
    ticks = [number(await store.look("HGET", f"{keys.prefix(shard)}sweep", "tick")) for shard in range(keys.shards)]
    late = [(seen.now_ms - tick) / 1000 for tick in ticks if tick]
    if seen.agents and (not late or max(late) > 30):
        text = f"last sweep {duration(max(late))} ago" if late else "never swept"
        found.append(
            Finding(
                "sweep",
                "fault",
                f"{text}, though agents are alive: work of the dead does not move",
                "look at the agents' logs; restart one",
            )
        )
    elif late:
        found.append(Finding("sweep", "ok", f"{duration(max(late))} ago"))
    overdue = [
        (seen.now_ms - float(head[1])) / 1000
        for shard in range(keys.shards)
        # An element that somebody else put there may never be due.
        if (head := await store.look("ZRANGE", keys.due(shard), 0, 0, "WITHSCORES")) and math.isfinite(float(head[1]))
    ]
    if overdue and max(overdue) > 5:
        found.append(
            Finding(
                "delayed work",
                "fault" if seen.agents else "note",
                f"due since {duration(max(overdue))} and not queued",
                "look at the agents' logs" if seen.agents else "start an agent: any agent queues what is due",
            )
        )
    return found


async def _aside(store: Store, keys: Keys, now_ms: int, pages: int) -> list[Finding]:
    """Each kind of entry that was set aside within an hour, as far as the tail of the events shows: ``pages`` of 1,000
    in each shard."""
    newest: dict[str, tuple[float, dict[str, Any]]] = {}
    counts = Counter[str]()
    for shard in range(keys.shards):
        last = "+"
        for _ in range(pages):
            page = entries_of(
                await store.look("XREVRANGE", keys.events(shard), last, max(0, now_ms - TOLD_FOR), "COUNT", 1000)
            )
            for entry, fields in page:
                kind = fields.get("type", "")
                if kind in _ASIDE:
                    counts[kind] += 1
                    at = number(entry.partition("-")[0])
                    if at > newest.get(kind, (-1.0, {}))[0]:
                        newest[kind] = at, fields
            if len(page) < 1000:
                break
            last = f"({page[-1][0]}"
    found = []
    for kind, (what, cure) in _ASIDE.items():
        if kind in newest:
            at, fields = newest[kind]
            about = " ".join(
                f"{name} {fields[name]}"
                for name in ("key", "stream", "entry", "task", "member", "topic", "message", "ms", "silent")
                if name in fields
            )
            said = ": ".join(filter(None, (about, fields.get("msg", ""))))
            text = (
                f"{counts[kind]} {what} within an hour; the last {duration(max(0.0, (now_ms - at) / 1000))} ago: {said}"
            )
            found.append(Finding(kind, "note", text if len(text) <= 400 else f"{text[:399]}…", cure))
    return found


def _work(seen: Overview) -> list[Finding]:
    found = []
    if seen.known > len(seen.capabilities):
        found.append(
            Finding(
                "capabilities",
                "note",
                f"{len(seen.capabilities)} of {seen.known} were looked at, those that live agents offer first",
                "give fewer names: what differs by tenant or day belongs into the payload",
            )
        )
    for one in seen.capabilities:
        if one.waiting and not one.agents:
            found.append(
                Finding(
                    "nobody",
                    "fault",
                    f"{one.waiting} waiting for {one.capability}, which no live agent offers",
                    f"start an agent with {one.capability}, or look for a typo in the name",
                )
            )
        elif one.waiting and one.paused_by:
            found.append(
                Finding(
                    "paused",
                    "note",
                    f"{one.waiting} waiting for {one.capability}, paused by {one.paused_by}",
                    f"streammesh caps resume {one.capability}",
                )
            )
    dead = sorted((one for one in seen.capabilities if one.dead), key=lambda one: -one.dead)
    if dead:
        text = ", ".join(f"{one.dead} of {one.capability}" for one in dead[:5])
        text += f", and {sum(one.dead for one in dead[5:])} of {len(dead) - 5} others" if len(dead) > 5 else ""
        found.append(Finding("dead letters", "note", text, "streammesh dead ls"))
    return found or [Finding("work", "ok", "nothing waits for nobody, no dead letters")]


def _other_versions(name: str, offered: Collection[str]) -> str:
    """The versions of the workflow that agents have instead, in words."""
    workflow, _, version = name.partition("@")
    others = sorted(one.partition("@")[2] or "1" for one in offered if one.partition("@")[0] == workflow)
    return f" in version {version or 1} (they have version {', '.join(others)})" if others else ""


async def _runs(store: Store, keys: Keys) -> list[Finding]:
    """Runs that do not move by themselves; nothing where there are none."""
    seen = await RunListing(store, keys).numbers()
    found = [
        Finding(
            "nobody",
            "fault",
            f"{count} {'run waits' if count == 1 else 'runs wait'} for {name}, which no live agent has"
            f"{_other_versions(name, seen.offered)}",
            f"start an agent with {name.replace('@', ' version ')}, or look for a typo in the name",
        )
        for name, count in seen.nobody.items()
    ]
    if seen.states["stuck"]:
        found.append(
            Finding(
                "stuck runs",
                "fault",
                f"{seen.states['stuck']}: their code does not fit their journal, or kills its agents",
                "streammesh run ls --state stuck",
            )
        )
    if seen.states["paused"]:
        found.append(Finding("paused runs", "note", f"{seen.states['paused']}", "streammesh run ls --state paused"))
    audit = LostWaits(store, keys)
    parked = await audit.parked() if seen.states["parked"] else []
    lost = await audit.lost(parked)
    for run, what in list(lost.items())[:10]:
        found.append(
            Finding(
                "lost waits",
                "fault",
                f"run {run} waits for {', '.join(what[:5])}, of which nothing is left",
                "any live agent ends such waits within minutes: the step fails, and the workflow decides",
            )
        )
    for run, where in list(audit.idle(parked).items())[:10]:
        found.append(
            Finding(
                "idle runs",
                "fault",
                f"run {run} waits for nothing that could come, such as an asyncio.Event that nobody sets any more "
                f"[{where}]",
                f"streammesh run cancel {run}; mend the code, and run it again from one of its steps: streammesh run "
                "fork",
            )
        )
    if seen.any and not found:
        found.append(
            Finding("runs", "ok", ", ".join(f"{count} {state}" for state, count in seen.states.items() if count))
        )
    return found


async def _schedules(store: Store, keys: Keys, seen: Overview) -> list[Finding]:
    """Schedules that start a workflow or task that no agent offers; nothing where there are none."""
    room = Schedules(store, keys)
    found = [
        Finding(
            "nobody",
            "fault",
            f"schedule {one.name} starts the {one.kind} {one.target}, which no live agent has",
            f"start an agent with {one.target}, or streammesh schedule pause {one.name}",
        )
        for one in await room.unserved(seen.agents)
    ]
    found += [
        Finding(
            "stale schedule",
            "note",
            f"schedule {one.name} was declared by agent {one.fields['declared']}, which declares it no more",
            "streammesh schedule rm --stale, or let it be",
        )
        for one in await room.stale(seen.agents)
    ]
    states = Counter(one.state for one in await room.all())
    if states and not any(one.verdict == "fault" for one in found):
        found.append(
            Finding("schedules", "ok", ", ".join(f"{count} {state}" for state, count in sorted(states.items())))
        )
    return found


async def _limits(store: Store, keys: Keys, now_ms: int) -> list[Finding]:
    """Limits that nobody can meet, so that tasks wait for ever."""
    found = []
    states = await Limits(store, keys).all()
    for one in states:
        if one.concurrency == 0:
            text = f"{one.name} lets nothing begin since {one.by} set it to 0, and {_wait(one.waiting, 'task')}"
            cure = f"streammesh limits set {one.name} --concurrency N, or streammesh limits reset {one.name}"
            found.append(Finding("limit", "fault" if one.waiting else "note", text, cure))
        if one.stops or (one.waiting and one.full and len(one.holders) == 1):
            found += await _held_up(store, keys, one, now_ms)
    known = {one.name for one in states}
    for capability, gates in fields_of(await store.look("HGETALL", keys.gated)).items():
        for name in set(gates.split()[1:]) - known:
            text = f"capability {capability} has the limit {name}, which is gone: it limits nothing"
            found.append(Finding("limit", "fault", text, f"restart an agent that offers {capability}"))
        if gates.startswith("line"):
            found += await _crowded_out(store, keys, capability)
    return found or ([Finding("limits", "ok", f"{len(states)}, each lets tasks begin")] if states else [])


async def _held_up(store: Store, keys: Keys, limit: LimitState, now_ms: int) -> list[Finding]:
    """Keys in strict order whose first task is dead, or one task for which all others have waited for long."""
    held = await holders_of(store, keys, limit.holders[:TAIL])
    if dead := [one for one in held if one.state == "dead"]:
        id, key = dead[0].id, dead[0].key
        text = f"{limit.name}: {_wait(len(dead), 'key')} for a dead task, such as {key} for {id}"
        cure = f"streammesh task retry {id}, or streammesh limits skip {limit.name} {key}"
        return [Finding("limit", "fault", text, cure)]
    long = [one for one in held if one.since and now_ms - one.since > LONG]
    if len(limit.holders) == 1 and limit.waiting and long:
        since = duration((now_ms - long[0].since) / 1000)
        text = f"{limit.name}: {_wait(limit.waiting, 'task')} for {long[0].id}, which has held it for {since}"
        return [Finding("limit", "note", text, f"streammesh task explain {long[0].id}")]
    return []


async def _topics(store: Store, keys: Keys) -> list[Finding]:
    """Groups that have messages to read, and no member: about 10,000 messages are kept, and older ones are lost."""
    found = []
    places = fields_of(await store.look("HGETALL", keys.topics))
    for name, read in places.items():
        topic, _, group = name.partition(" ")
        waiting = whole(places.get(topic)) - whole(read)
        if not group or waiting <= 0:
            continue
        stream = keys.topic(topic)
        members = await store.look("XINFO", "CONSUMERS", stream, group)
        if members is not None and all(whole(fields_of(one).get("idle")) > AWAY for one in list_of(members)):
            text = f"{_wait(waiting, 'message')} in topic {topic} for the group {group}, of which no member is there"
            cure = f"start an agent that reads it, or end the group: redis-cli XGROUP DESTROY '{stream}' {group}"
            found.append(Finding("topic", "fault", text, cure))
    return found


def _wait(count: int, what: str) -> str:
    return f"1 {what} waits" if count == 1 else f"{count} {what}s wait"


async def _crowded_out(store: Store, keys: Keys, capability: str) -> list[Finding]:
    """Keys that wait behind the many tasks of another one."""
    for lane in LANES:
        line = keys.wait(capability, lane)
        waiting, first = await store.commands([("ZCARD", line), ("ZRANGE", keys.turns(capability, lane), 0, 0)])
        if whole(waiting) <= CROWD or not list_of(first):
            continue
        key = first[0]
        ahead = whole(await store.look("ZLEXCOUNT", line, f"[{key} ", f"({key}!"))
        others = whole(await store.look("ZCARD", keys.turns(capability, lane))) - 1
        if ahead > CROWD and others > 0:
            text = f"{ahead} tasks of key {key} wait for {capability}, and behind them those of other keys ({others})"
            return [Finding("starving keys", "note", text, "declare the capability with fair=True: keys take turns")]
    return []


async def _streams(store: Store, keys: Keys, seen: Overview, brief: bool) -> list[Finding]:
    found: list[Finding] = []
    known = {
        keys.tasks(one.capability, lane, shard): one.capability
        for one in seen.capabilities
        for lane in LANES
        for shard in range(keys.shards)
    }
    live = {agent.id for agent in seen.agents}
    offered = {one.capability for one in seen.capabilities if one.agents}
    streams = [stream for _, stream in await MeshOverview(store, keys).existing([("", stream) for stream in known])]
    consumers = await store.commands([("XINFO", "CONSUMERS", stream, GROUP) for stream in streams])
    lengths = await store.commands([("XLEN", stream) for stream in streams])
    for stream, reply, length in zip(streams, consumers, lengths, strict=True):
        if isinstance(reply, Exception):
            if length and "NOGROUP" in str(reply):
                found.append(
                    Finding(
                        "group",
                        "note" if known[stream] in offered else "fault",
                        f"{stream} has no group {GROUP!r}",
                        f"redis-cli XGROUP CREATE '{stream}' {GROUP} 0 (an agent that offers it does so by itself)",
                    )
                )
            continue
        for consumer in map(fields_of, reply):
            if consumer.get("name") not in live and whole(consumer.get("pending")):
                mended = known[stream] in offered
                found.append(
                    Finding(
                        "orphans",
                        "note" if mended else "fault",
                        f"{consumer['pending']} of {stream} held by {consumer['name']}, which is not alive",
                        "the next sweep moves them" if mended else f"start an agent that offers {known[stream]}",
                    )
                )
    for stream in [] if brief else await _unlisted(store, keys, known):
        found.append(
            Finding(
                "stream",
                "note",
                f"{stream} belongs to no capability that was ever offered",
                "start an agent that offers it, or look for a typo in the XADD",
            )
        )
    return found or [
        Finding("streams", "ok", f"{sum(1 for length in lengths if length)} with work, groups and consumers in order")
    ]


async def _unlisted(store: Store, keys: Keys, listed: Collection[str]) -> list[str]:
    """Streams of tasks that only a bare XADD knows of, among the first keys that a scan finds."""
    found: list[str] = []
    for shard in range(keys.shards):
        cursor, looked = "0", 0
        while looked < SCANNED:
            cursor, some = await store.command("SCAN", cursor, "MATCH", f"{keys.prefix(shard)}tasks:*", "COUNT", 1000)
            others = [key for key in some if key not in listed]
            # A capability beyond those that were checked is in the list all the same.
            names = [key.removeprefix(f"{keys.prefix(shard)}tasks:").partition(":")[0] for key in others]
            there = list_of(await store.look("SMISMEMBER", keys.caps(shard), *names)) if names else []
            found += [key for key, offered in zip_longest(others, there) if offered != 1]
            looked += 1000
            if cursor == "0":
                break
    return sorted(set(found))
