"""Read-only health checks of a mesh for `streammesh doctor`. Each finding suggests a fix."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Mapping
from itertools import chain, zip_longest
from typing import Any

from streammesh.inspection.absent_roles import absent_roles
from streammesh.inspection.agent_versions import examine_versions
from streammesh.inspection.doctor.archive_check import examine_archive
from streammesh.inspection.doctor.encryption_check import examine_encryption
from streammesh.inspection.doctor.named_agents_check import examine_named_agents
from streammesh.inspection.doctor.names_check import examine_names
from streammesh.inspection.doctor.outbox_check import examine_outboxes
from streammesh.inspection.doctor.packing_check import examine_packing
from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.doctor.storage_check import examine_storage
from streammesh.inspection.limit_explain import backlog_of, holders_of, raise_command
from streammesh.inspection.overview import MeshOverview, Overview
from streammesh.inspection.runs.run_limit_explain import examine_run_limits
from streammesh.inspection.runs.run_listing import MAX_WORKFLOWS, RunListing, RunNumbers
from streammesh.limits.limit_store import Limits, LimitState
from streammesh.runs.lost_waits import LostWaits
from streammesh.scheduling.schedules import Schedules
from streammesh.scheduling.stops import is_stale
from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.text.commands import command_line, redis_line, with_commands
from streammesh.wire.keys import GROUP, LANES, Keys
from streammesh.wire.roles import role_parts
from streammesh.wire.times import duration

#: How many keys per shard are scanned for unregistered task streams.
MAX_SCANNED_KEYS = 50_000
#: How many recent events per shard are searched for incidents, and how far back.
MAX_EVENTS = 10_000
INCIDENT_WINDOW_MS = 3_600_000
#: How long a workflow is reported after it has skipped a signal.
SKIPPED_SIGNALS_WINDOW_MS = 7 * 86_400_000
#: A key with more waiting tasks than this is reported if other keys wait behind it.
STARVATION_BACKLOG = 100
#: A member of a topic's consumer group counts as gone after being idle for this long.
MEMBER_IDLE_MS = 60_000
#: A group with more unread messages is reported even if it has members.
TOPIC_LAG = 1000
_INSPECT_KEY = (
    "inspect it with redis-cli TYPE KEY and XINFO STREAM KEY; if it has the wrong type or has run out of IDs, DEL it"
)
_FIND_WRITER = "find the client that writes to that key"
#: The description and the fix for each event type that counts as an incident.
_INCIDENTS = {
    "key.unusable": ("failed writes to an unusable key", _INSPECT_KEY),
    "stream.unusable": ("failed reads or dead-letter writes on an unusable stream", _INSPECT_KEY),
    "stream.entry_too_large": (
        "entries too large to deliver to an agent",
        "$(dead ls --error too_large); change the producer to pass a reference instead of the data",
    ),
    "stream.entry_lost": (
        "entries deleted while an agent held them",
        "find the client that runs XDEL or XTRIM on that stream; remove tasks with $(task cancel ID) instead",
    ),
    "stream.group_recreated": (
        "missing consumer groups recreated",
        "find what deleted keys or lost data (FLUSHALL, a restart without an append-only file)",
    ),
    "due.set_aside": ("members of {mesh}:due that are invalid or have an invalid record", _FIND_WRITER),
    "inbox.set_aside": ("members of {mesh}:inboxes that are not agent IDs", _FIND_WRITER),
    "agent.set_aside": ("members of {mesh}:agents that are not agent IDs", _FIND_WRITER),
    "topic.poison": (
        "messages dead-lettered after crashing their subscribers",
        "$(dead ls); fix the handler",
    ),
    "clock.went_back": (
        "backward jumps of the server's clock",
        "configure NTP to slew the server's clock instead of stepping it; affected times are corrected automatically",
    ),
    "agents.held": (
        "incidents in which more than half of the agents missed heartbeats together",
        "check the network connection to Redis and the server's load",
    ),
}


async def examine_mesh(store: Store, keys: Keys, *, brief: bool = False) -> list[Finding]:
    """Check agents, the recovery sweep, queues, runs, schedules, limits, topics and streams.

    `brief` skips the key scan and reads fewer events, for pages that refresh often.
    """
    overview = await MeshOverview(store, keys).overview()
    sweep, incidents, *others = await asyncio.gather(
        _sweep(store, keys, overview),
        _incidents(store, keys, overview.now_ms, 1 if brief else MAX_EVENTS // 1000),
        _roles(store, keys, overview),
        _runs(store, keys, overview),
        examine_storage(store, keys, overview),
        examine_archive(store, keys, overview),
        examine_packing(store, keys),
        examine_outboxes(store, keys, overview.now_ms),
        _schedules(store, keys, overview),
        _limits(store, keys, overview.now_ms),
        _topics(store, keys),
        _streams(store, keys, overview, brief),
    )
    return [
        *_unreadable(overview),
        *_agents(overview),
        *examine_versions(overview.agents),
        *examine_encryption(overview.agents),
        *sweep,
        *incidents,
        *_work(overview, await examine_named_agents(store, keys, overview)),
        *examine_names(overview.known, len(await RunListing(store, keys).workflows(agents=()))),
        *chain(*others),
    ]


def _unreadable(overview: Overview) -> list[Finding]:
    return [
        Finding(
            "unreadable",
            "fault",
            f"the key {key} has the wrong type, which blocks everything that uses it",
            f"inspect it with {redis_line('TYPE', key)}, then DEL it",
        )
        for key in overview.unreadable
    ]


def _agents(overview: Overview) -> list[Finding]:
    states = ", ".join(f"{count} {state}" for state, count in sorted(overview.states().items()))
    if not overview.agents:
        return [Finding("agents", "note", "no agent is running", command_line("agent --app MODULE:AGENT"))]
    found = [Finding("agents", "ok", states)]
    for agent in overview.agents:
        if failing := agent.fields.get("failing"):
            text = f"{agent.id} cannot claim work: its claim loop keeps failing with {failing}"
            found.append(Finding("claims", "fault", text, "read the error in the agent's log"))
        if blocking := agent.fields.get("deaf"):
            text = f"{agent.id} cannot receive messages: all its message slots are used by handlers of {blocking}"
            cure = "add timeouts to the calls that these handlers wait for, and restart the agent"
            found.append(Finding("messages", "fault", text, cure))
        if agent.behind:
            held, tasks = len(agent.behind), ", ".join(agent.behind[:4])
            text = f"{held} of {agent.slots} slots on {agent.id} are held by abandoned handlers still running: {tasks}"
            cure = (
                "make the handler stop when cancelled (no `except BaseException` around an await; in a thread, check "
                "ctx.cancel_requested), and restart the agent"
            )
            found.append(Finding("slots", "fault" if held >= agent.slots else "note", text, cure))
    return found


async def _sweep(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    found = []
    ticks = [number(await store.look("HGET", f"{keys.prefix(shard)}sweep", "tick")) for shard in range(keys.shards)]
    late = [(overview.now_ms - tick) / 1000 for tick in ticks if tick]
    if overview.agents and (not late or max(late) > 30):
        text = f"last sweep {duration(max(late))} ago" if late else "never swept"
        found.append(
            Finding(
                "sweep",
                "fault",
                f"{text}, although agents are running: work from crashed agents is not being recovered",
                "check the agents' logs, and restart an agent",
            )
        )
    elif late:
        found.append(Finding("sweep", "ok", f"{duration(max(late))} ago"))
    overdue = [
        (overview.now_ms - float(head[1])) / 1000
        for shard in range(keys.shards)
        # Another client may have added a member with an infinite score.
        if (head := await store.look("ZRANGE", keys.due(shard), 0, 0, "WITHSCORES")) and math.isfinite(float(head[1]))
    ]
    if overdue and max(overdue) > 5:
        found.append(
            Finding(
                "delayed work",
                "fault" if overview.agents else "note",
                f"overdue by {duration(max(overdue))} and not yet queued",
                "check the agents' logs" if overview.agents else "start an agent; any agent queues overdue work",
            )
        )
    return found


async def _incidents(store: Store, keys: Keys, now_ms: int, pages: int) -> list[Finding]:
    """Report each type of incident in the last hour, reading up to `pages` times 1,000 events per shard."""
    newest: dict[str, tuple[float, dict[str, Any]]] = {}
    counts = Counter[str]()
    for shard in range(keys.shards):
        last = "+"
        for _ in range(pages):
            page = entries_of(
                await store.look(
                    "XREVRANGE", keys.events(shard), last, max(0, now_ms - INCIDENT_WINDOW_MS), "COUNT", 1000
                )
            )
            for entry, fields in page:
                kind = fields.get("type", "")
                if kind in _INCIDENTS:
                    counts[kind] += 1
                    at = number(entry.partition("-")[0])
                    if at > newest.get(kind, (-1.0, {}))[0]:
                        newest[kind] = at, fields
            if len(page) < 1000:
                break
            last = f"({page[-1][0]}"
    found = []
    for kind, (what, advice) in _INCIDENTS.items():
        if kind in newest:
            (at, fields), cure = newest[kind], with_commands(advice)
            about = " ".join(
                f"{name} {fields[name]}"
                for name in ("key", "stream", "entry", "task", "member", "topic", "message", "ms", "silent")
                if name in fields
            )
            details = ": ".join(filter(None, (about, fields.get("msg", ""))))
            ago = duration(max(0.0, (now_ms - at) / 1000))
            text = f"{counts[kind]} {what} in the last hour; most recently {ago} ago: {details}"
            found.append(Finding(kind, "note", text if len(text) <= 400 else f"{text[:399]}…", cure))
    return found


def _work(overview: Overview, absent_agents: list[Finding]) -> list[Finding]:
    found = [*absent_agents]
    if overview.known > len(overview.capabilities):
        found.append(
            Finding(
                "capabilities",
                "note",
                f"checked {len(overview.capabilities)} of {overview.known}, starting with those that live agents offer",
                "use fewer capability names; put values such as the tenant or date in the payload",
            )
        )
    for status in overview.capabilities:
        if status.waiting and not status.agents:
            found.append(
                Finding(
                    "nobody",
                    "fault",
                    f"{status.waiting} waiting for {status.capability}, which no live agent offers",
                    f"start an agent with {status.capability}, or check the name for a typo",
                )
            )
        elif status.waiting and status.paused_by:
            found.append(
                Finding(
                    "paused",
                    "note",
                    f"{status.waiting} waiting for {status.capability}, paused by {status.paused_by}",
                    command_line("caps resume", status.capability),
                )
            )
    if dead := {status.capability: status.dead for status in overview.capabilities if status.dead}:
        found.append(Finding("dead letters", "note", _largest(dead), command_line("dead ls")))
    return found or [Finding("work", "ok", "every waiting task has an agent, and there are no dead letters")]


async def _roles(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Find the roles that votes have closed without. `_work` reports those that are still awaited."""
    awaited = {status.capability for status in overview.capabilities if status.waiting}
    return [
        Finding(
            "absent role",
            "note",
            f"the role {role} has no live agent for {subject}, and a {'vote' if verb == 'votes' else 'collection'} "
            "closed without it in the last hour",
            f'start an agent named {role} with @agent.{verb}("{subject}"), or correct roles=',
        )
        for role, verb, subject in (
            role_parts(name) for name in await absent_roles(store, keys, overview) if name not in awaited
        )
    ]


def _other_versions(name: str, offered: Collection[str]) -> str:
    """Describe the other versions of the workflow that live agents have."""
    workflow, _, version = name.partition("@")
    others = sorted(other.partition("@")[2] or "1" for other in offered if other.partition("@")[0] == workflow)
    return f" in version {version or 1} (available: version {', '.join(others)})" if others else ""


async def _runs(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Find runs that cannot make progress without help."""
    counts = await RunListing(store, keys).numbers()
    found = [
        Finding(
            "nobody",
            "fault",
            f"{count} {'run waits' if count == 1 else 'runs wait'} for {name}, which no live agent has"
            f"{_other_versions(name, counts.offered)}",
            f"start an agent with {name.replace('@', ' version ')}, or check the name for a typo",
        )
        for name, count in counts.nobody.items()
    ]
    found += [
        Finding(
            "nobody",
            # A mesh without agents may have been scaled to zero.
            "fault" if overview.agents else "note",
            f"{count} parked {'run' if count == 1 else 'runs'} cannot continue without {name}, which no live agent has"
            f"{_other_versions(name, counts.offered)}",
            f"start an agent with {name.replace('@', ' version ')}; keep a renamed or replaced workflow until its runs "
            "have ended",
        )
        for name, count in counts.unserved_parked.items()
    ]
    if counts.states["stuck"]:
        found.append(
            Finding(
                "stuck runs",
                "fault",
                f"{counts.states['stuck']}: the code does not match the journal, crashes its agents or waits forever",
                command_line("run ls --state stuck"),
            )
        )
    if counts.states["paused"]:
        found.append(
            Finding("paused runs", "note", f"{counts.states['paused']}", command_line("run ls --state paused"))
        )
    audit = LostWaits(store, keys)
    parked = await audit.parked() if counts.states["parked"] else []
    lost = await audit.lost(parked)
    for run, what in list(lost.items())[:10]:
        found.append(
            Finding(
                "lost waits",
                "fault",
                f"run {run} waits for {', '.join(what[:5])}, which no longer exists",
                "a live agent will fail the step within minutes, and the workflow can handle the error",
            )
        )
    for run, where in list(audit.idle(parked).items())[:10]:
        found.append(
            Finding(
                "idle runs",
                "fault",
                f"run {run} waits for something that can never happen, such as an asyncio.Event that no code will set "
                f"[{where}]",
                f"{command_line('run cancel', run)}; fix the code, then restart from a step with "
                + command_line("run fork --dry-run", run),
            )
        )
    if any(counts.states.values()) and not found:
        found.append(
            Finding("runs", "ok", ", ".join(f"{count} {state}" for state, count in counts.states.items() if count))
        )
    return [*found, *_failed_runs(counts), *await _skipped_signals(store, keys, overview.now_ms)]


async def _skipped_signals(store: Store, keys: Keys, now_ms: int) -> list[Finding]:
    """Find the workflows that have recently skipped a signal. A busy mesh soon trims the events about them."""
    names = (await RunListing(store, keys).workflows(agents=()))[:MAX_WORKFLOWS]
    targets = [(name, f"{keys.prefix(shard)}tally:{name}") for name in names for shard in range(keys.shards)]
    replies = await store.commands([("HMGET", key, "skipped_signals", "skipped_signal_at") for _, key in targets])
    counts, latest = Counter[str](), Counter[str]()
    for (name, _), reply in zip(targets, replies, strict=True):
        count, at = map(whole, list_of(reply) or (0, 0))
        counts[name] += count
        latest[name] = max(latest[name], at)
    return [
        Finding(
            "skipped signals",
            "note",
            f"runs of {name} have skipped {counts[name]} with an invalid payload, most recently "
            f"{duration(max(0, now_ms - at) / 1000)} ago",
            f"find the runs with {command_line('events --type run.signal_skipped')}; fix the sender or the "
            "type, and send the signals again",
        )
        for name, at in latest.items()
        if now_ms - at < SKIPPED_SIGNALS_WINDOW_MS
    ]


def _failed_runs(counts: RunNumbers) -> list[Finding]:
    parts = [_largest(counts.failed)] if counts.failed else []
    if counts.unindexed:
        parts.append("runs that an earlier release ended are not counted yet")
    cure = f"{command_line('run ls --state failed')}; after fixing the cause, {command_line('run retry')}"
    return [Finding("failed runs", "note", "; ".join(parts), cure)] if parts else []


def _largest(counts: Mapping[str, int]) -> str:
    """List the five largest counts with their names, and sum up the rest."""
    ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    text = ", ".join(f"{count} of {name}" for name, count in ranked[:5])
    return text + (f", and {sum(count for _, count in ranked[5:])} of {len(ranked) - 5} others" if ranked[5:] else "")


async def _schedules(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Find schedules that no live agent can serve or that their agent no longer declares."""
    schedules = Schedules(store, keys)
    # An application may have a schedule for each of its customers.
    unserved: dict[tuple[str, str], list[str]] = {}
    for schedule in await schedules.unserved(overview.agents):
        unserved.setdefault((schedule.kind, schedule.target), []).append(schedule.name)
    found = [
        Finding(
            "nobody",
            "fault",
            f"schedule {name} {f'and {len(others):,} more start' if others else 'starts'} the {kind} {target}, which "
            "no live agent has",
            f"start an agent with {target}, or {command_line('schedule pause', name)}",
        )
        for (kind, target), (name, *others) in unserved.items()
    ]
    for schedule in await schedules.undeclared(overview.agents):
        text = f"schedule {schedule.name} is no longer declared by agent {schedule.fields['declared']}"
        if is_stale(schedule, overview.agents):
            cure = f"remove it with {command_line('schedule rm --stale')}, or ignore this note"
            found.append(Finding("stale schedule", "note", f"{text}, and is {schedule.state}", cure))
        elif schedule.state == "active" and (schedule.kind, schedule.target) not in unserved:
            cure = f"if it was deleted from the code, run {command_line('schedule rm', schedule.name)}"
            found.append(Finding("stale schedule", "note", f"{text}, but still fires", cure))
    states = Counter(schedule.state for schedule in await schedules.all())
    if states and not any(finding.verdict == "fault" for finding in found):
        found.append(
            Finding("schedules", "ok", ", ".join(f"{count} {state}" for state, count in sorted(states.items())))
        )
    return found


async def _limits(store: Store, keys: Keys, now_ms: int) -> list[Finding]:
    """Find limits that are missing, hold a backlog, or block tasks or runs indefinitely."""
    found = []
    states = await Limits(store, keys).all()
    for limit in states:
        if limit.concurrency == 0 and (limit.capabilities or not limit.workflows):
            text = f"{limit.name} blocks all tasks because {limit.by} set it to 0; {_waiting(limit.waiting, 'task')}"
            cure = raise_command(limit.name)
            found.append(Finding("limit", "fault" if limit.waiting else "note", text, cure))
        if limit.stops or limit.waiting or limit.runs_waiting:
            found += await _blocked_limit(store, keys, limit, now_ms)
    known = {limit.name for limit in states}
    for capability, gates in fields_of(await store.look("HGETALL", keys.gated)).items():
        for name in set(gates.split()[1:]) - known:
            text = f"capability {capability} uses the limit {name}, which no longer exists and is not enforced"
            found.append(Finding("limit", "fault", text, f"restart an agent that offers {capability}"))
        if gates.startswith("line"):
            found += await _starving_keys(store, keys, capability)
    found += await examine_run_limits(store, keys, states)
    return found or ([Finding("limits", "ok", f"{len(states)} defined, none blocked")] if states else [])


async def _blocked_limit(store: Store, keys: Keys, limit: LimitState, now_ms: int) -> list[Finding]:
    """Find an ordered key blocked by a dead task, or a backlog. Holding a backlog is a limit's job, so it is a note."""
    held = await holders_of(store, keys, limit.holders[: MAX_EVENTS if limit.stops else 2])
    if dead := [holder for holder in held if holder.state == "dead"]:
        id, key = dead[0].id, dead[0].key
        text = f"{limit.name}: {_waiting(len(dead), 'key')} for a dead task, such as {key} for {id}"
        cure = f"{command_line('task retry', id)}, or {command_line('limits skip', limit.name, key)}"
        return [Finding("limit", "fault", text, cure)]
    blocked = next((entry for entry in await backlog_of(store, keys, limit) if entry.blocked_by), None)
    if limit.concurrency == 0 or not (blocked or limit.runs_waiting):
        return []
    waiting = _waiting(limit.waiting, "task") if blocked else _waiting(limit.runs_waiting, "run")
    key = f" for keys such as {blocked.key}" if blocked and limit.each else ""
    text = f"{limit.name} has reached its {blocked.blocked_by if blocked else 'concurrency'}{key}, and {waiting}"
    if limit.concurrency == len(held) == 1 and held[0].since:
        text += f"; {held[0].id} has held a slot for {duration(max(0, now_ms - held[0].since) / 1000)}"
    cure = f"if the work should start sooner, raise the limit; see {command_line('limits show', limit.name)}"
    return [Finding("limit", "note", text, cure)]


async def _topics(store: Store, keys: Keys) -> list[Finding]:
    """Find consumer groups with unread messages and no members, or with a long backlog."""
    found = []
    offsets = fields_of(await store.look("HGETALL", keys.topics))
    for name, read in offsets.items():
        topic, _, group = name.partition(" ")
        waiting = whole(offsets.get(topic)) - whole(read)
        if not group or waiting <= 0:
            continue
        stream = keys.topic(topic)
        members = await store.look("XINFO", "CONSUMERS", stream, group)
        if members is not None and all(
            whole(fields_of(member).get("idle")) > MEMBER_IDLE_MS for member in list_of(members)
        ):
            text = f"{_waiting(waiting, 'message')} in topic {topic} for the group {group}, which has no live member"
            cure = (
                f"start an agent that reads it, or delete the group: {redis_line('XGROUP', 'DESTROY', stream, group)}"
            )
            found.append(Finding("topic", "fault", text, cure))
        elif members is not None and waiting > TOPIC_LAG:
            text = f"{_waiting(waiting, 'message')} in topic {topic} for the group {group}, which lags behind"
            found.append(Finding("topic", "note", text, "check that its agents are running, and start more of them"))
    return found


def _waiting(count: int, what: str) -> str:
    return f"1 {what} waits" if count == 1 else f"{count} {what}s wait"


async def _starving_keys(store: Store, keys: Keys, capability: str) -> list[Finding]:
    """Find keys that wait behind another key's large backlog."""
    for lane in LANES:
        line = keys.wait(capability, lane)
        waiting, first = await store.commands([("ZCARD", line), ("ZRANGE", keys.turns(capability, lane), 0, 0)])
        if whole(waiting) <= STARVATION_BACKLOG or not list_of(first):
            continue
        key = first[0]
        ahead = whole(await store.look("ZLEXCOUNT", line, f"[{key} ", f"({key}!"))
        others = whole(await store.look("ZCARD", keys.turns(capability, lane))) - 1
        if ahead > STARVATION_BACKLOG and others > 0:
            text = f"{ahead} tasks of key {key} wait for {capability}, ahead of the tasks of other keys ({others})"
            cure = "declare the capability with fair=True, so that keys take turns"
            return [Finding("starving keys", "note", text, cure)]
    return []


async def _streams(store: Store, keys: Keys, overview: Overview, brief: bool) -> list[Finding]:
    found: list[Finding] = []
    known = {
        keys.tasks(status.capability, lane, shard): status.capability
        for status in overview.capabilities
        for lane in LANES
        for shard in range(keys.shards)
    }
    live = {agent.id for agent in overview.agents}
    offered = {status.capability for status in overview.capabilities if status.agents}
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
                        f"{redis_line('XGROUP', 'CREATE', stream, GROUP, '0')} (an agent with the capability "
                        "also creates it)",
                    )
                )
            continue
        for consumer in map(fields_of, reply):
            if consumer.get("name") not in live and whole(consumer.get("pending")):
                recoverable = known[stream] in offered
                found.append(
                    Finding(
                        "orphans",
                        "note" if recoverable else "fault",
                        f"{consumer['pending']} entries of {stream} held by {consumer['name']}, which is not running",
                        "the next sweep reassigns them"
                        if recoverable
                        else f"start an agent that offers {known[stream]}",
                    )
                )
    for stream in [] if brief else await _unlisted(store, keys, known):
        found.append(
            Finding(
                "stream",
                "note",
                f"{stream} belongs to a capability that no agent has ever offered",
                "start an agent that offers it, or check the XADD key for a typo",
            )
        )
    return found or [
        Finding(
            "streams", "ok", f"{sum(1 for length in lengths if length)} with work; groups and consumers are healthy"
        )
    ]


async def _unlisted(store: Store, keys: Keys, listed: Collection[str]) -> list[str]:
    """Find task streams that were created by a raw `XADD` for an unregistered capability."""
    found: list[str] = []
    for shard in range(keys.shards):
        cursor, scanned = "0", 0
        while scanned < MAX_SCANNED_KEYS:
            cursor, batch = await store.command("SCAN", cursor, "MATCH", f"{keys.prefix(shard)}tasks:*", "COUNT", 1000)
            others = [key for key in batch if key not in listed]
            # A large mesh has registered capabilities that are not in `listed`.
            names = [key.removeprefix(f"{keys.prefix(shard)}tasks:").partition(":")[0] for key in others]
            registered = list_of(await store.look("SMISMEMBER", keys.caps(shard), *names)) if names else []
            found += [key for key, offered in zip_longest(others, registered) if offered != 1]
            scanned += 1000
            if cursor == "0":
                break
    return sorted(set(found))
