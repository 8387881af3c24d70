"""Shows which runs hold the slots of a limit and which wait, and finds runs that block a line."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.limit_explain import raise_command
from streammesh.limits.limit_store import LimitState
from streammesh.limits.run_limits import HOLDING, WAITING, RunLimits
from streammesh.runs.record import RunRecord
from streammesh.store.lenient_replies import fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys

#: The key of runs that have none, as for tasks.
NO_KEY = "-"
#: How many runs per shard are read to find the keys of a limit, or the halted runs that block a line.
LOOKED_AT = 1000
MAX_LINES, MAX_HOLDERS, MAX_FINDINGS, MAX_NAMED = 20, 100, 10, 5
_AWAITED_CHILD = re.compile(r"child (\S+) \S*")


@dataclass(frozen=True, slots=True)
class Line:
    """The runs of one key, or of a whole limit if ``key`` is None. ``holders`` has at most `MAX_HOLDERS` IDs."""

    key: str | None
    in_use: int
    waiting: int
    holders: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PlaceInLine:
    """A run's place in one line of the limit ``limit``.

    If it ``holds`` a slot, ``others`` are the first waiting runs. Otherwise they are the first holders.
    """

    limit: str
    line: Line
    holds: bool
    others: tuple[str, ...]


def bucket_in_words(bucket: str) -> str:
    """Describe ``<limit>`` or ``<limit>:<key>``."""
    name, _, key = bucket.partition(":")
    return f"the limit {name}" + (" (runs without a key)" if key == NO_KEY else f" (key {key})" if key else "")


async def line_of(store: Store, keys: Keys, bucket: str, shards: Sequence[int] = ()) -> Line:
    """Read the line of a bucket, by default in all shards."""
    lines = [keys.run_line(bucket, shard) for shard in shards or range(keys.shards)]
    in_use, waiting = await RunLimits(store, keys).count(lines)
    held = await store.commands([("ZRANGE", line, *HOLDING, "BYSCORE", "LIMIT", 0, MAX_HOLDERS) for line in lines])
    holders = tuple(str(id) for ids in held for id in list_of(ids))
    return Line(bucket.partition(":")[2] or None, in_use, waiting, holders[:MAX_HOLDERS])


async def lines_of(store: Store, keys: Keys, limit: LimitState) -> list[Line]:
    """Return the lines of the runs that have waited longest, followed by those of the oldest holders."""
    if not limit.runs_holding and not limit.runs_waiting:
        return []
    ranges = ((*WAITING, "BYSCORE"), (*reversed(HOLDING), "BYSCORE", "REV"))
    pages = await store.commands(
        ("ZRANGE", keys.limited_runs(limit.name, shard), *part, "LIMIT", 0, LOOKED_AT, "WITHSCORES")
        for shard in range(keys.shards)
        for part in ranges
    )
    runs = [pair for page in map(list_of, pages) for pair in zip(page[::2], map(number, page[1::2]), strict=True)]
    runs.sort(key=lambda run: (run[1] < 0, abs(run[1])))
    buckets = list(dict.fromkeys(member.partition(" ")[2] for member, _ in runs))
    return await asyncio.gather(*(line_of(store, keys, bucket) for bucket in buckets[:MAX_LINES]))


async def holder_states(store: Store, keys: Keys, lines: Sequence[Line]) -> dict[str, str]:
    ids = [id for line in lines for id in line.holders]
    states = await store.commands([("HGET", keys.run(id), "state") for id in ids])
    return {id: state if isinstance(state, str) else "deleted" for id, state in zip(ids, states, strict=True)}


async def places_of(store: Store, keys: Keys, head: RunRecord) -> list[PlaceInLine]:
    """Return the places of an open run in the lines that it has joined."""
    shard = keys.shard_of(head.id)

    async def place(bucket: str) -> PlaceInLine:
        first = ("ZRANGE", keys.run_line(bucket, shard), *WAITING, "BYSCORE", "LIMIT", 0, MAX_NAMED)
        line, waiting = await asyncio.gather(line_of(store, keys, bucket, [shard]), store.look(*first))
        holds = bucket != head.fields.get("waits_for")
        others = tuple(list_of(waiting)) if holds else line.holders[:MAX_NAMED]
        return PlaceInLine(bucket.partition(":")[0], line, holds, others)

    if head.state.final or head.from_archive:
        return []
    return await asyncio.gather(*map(place, head.fields.get("lines", "").split()))


async def explain_wait(store: Store, keys: Keys, head: RunRecord) -> str:
    """Describe the limit that a run waits for, the run's position, and a run that holds a slot."""
    bucket, shard = head.fields["waits_for"], keys.shard_of(head.id)
    name, text = bucket.partition(":")[0], f"waits for {bucket_in_words(bucket)}"
    if (arrival := number(await store.look("ZSCORE", keys.run_line(bucket, shard), head.id))) > 0:
        text += f" at position {whole(await store.look('ZCOUNT', keys.run_line(bucket, shard), 0, int(arrival)))}"
    if await store.look("HGET", keys.limit(name), "concurrency") == "0":
        return f"{text}; an operator has set the limit to 0: {command_line('limits reset', name)}"
    line = await line_of(store, keys, bucket, [shard])
    if not line.holders:
        return f"{text}; a slot is free, and a live agent will assign it"
    state = await store.look("HGET", keys.run(line.holders[0]), "state") or "deleted"
    slot = "the slot" if line.in_use == 1 else f"one of {line.in_use} slots"
    return f"{text}; run {line.holders[0]} ({state}) holds {slot}"


async def examine_run_limits(store: Store, keys: Keys, limits: Sequence[LimitState]) -> list[Finding]:
    """Find limits on runs that are missing, set to 0, shared with tasks, deadlocked, or blocked by a halted run."""
    found = []
    users = await RunLimits(store, keys).users()
    for name in sorted(users.keys() - {limit.name for limit in limits}):
        text = f"workflow {users[name][0]} uses the limit {name}, which no longer exists"
        found.append(Finding("limit", "fault", text, f"restart an agent that has {users[name][0]}"))
    for limit in limits:
        if limit.workflows and limit.concurrency == 0:
            text = f"{limit.name} blocks all runs because {limit.by} set it to 0; {limit.runs_waiting} waiting"
            cure = raise_command(limit.name)
            found.append(Finding("limit", "fault" if limit.runs_waiting else "note", text, cure))
        if limit.workflows and limit.capabilities:
            text = (
                f"{limit.name} is used by the workflow {limit.workflows[0]} and the capability "
                f"{limit.capabilities[0]}, whose runs and tasks are counted separately"
            )
            found.append(Finding("limit", "note", text, "declare a separate limit for each"))
    if any(limit.runs_waiting for limit in limits):
        for shard in range(keys.shards):
            found += await _halted_holders(store, keys, shard)
        found += await _deadlocks(store, keys, limits)
    return found


async def _awaited_buckets(store: Store, keys: Keys, id: str) -> set[str]:
    """Return the buckets for which a parked run waits, itself or through the children that it awaits."""
    found, ids, left = set[str](), [id], LOOKED_AT
    while ids := ids[:left]:
        left -= len(ids)
        heads = map(fields_of, await store.commands([("HGETALL", keys.run(id)) for id in ids]))
        parked = [head for head in heads if head.get("state") == "parked"]
        found |= {head["waits_for"] for head in parked if "waits_for" in head}
        targets = (target for head in parked for name, target in head.items() if name.startswith("open "))
        ids = [child[1] for child in map(_AWAITED_CHILD.fullmatch, targets) if child]
    return found


async def _deadlocks(store: Store, keys: Keys, limits: Sequence[LimitState]) -> list[Finding]:
    """Find a set of full lines in which every holder waits for a line of the set."""
    holders = {
        limit.name + (f":{line.key}" if line.key else ""): line.holders
        for limit in limits
        for line in await lines_of(store, keys, limit)
        if line.waiting and 0 < line.in_use == len(line.holders)
    }
    runs = list({id for ids in holders.values() for id in ids})
    awaited = dict(zip(runs, await asyncio.gather(*(_awaited_buckets(store, keys, id) for id in runs)), strict=True))
    while moving := [bucket for bucket, ids in holders.items() if any(awaited[id].isdisjoint(holders) for id in ids)]:
        for bucket in moving:
            del holders[bucket]
    return [
        Finding(
            "limit",
            "fault",
            f"deadlock: run {id} holds a slot of {bucket_in_words(bucket)}, and needs a slot of "
            f"{bucket_in_words(min(awaited[id] & holders.keys()))}, whose holders all wait for slots too",
            f"{command_line('run explain', id)}; then cancel one of the runs, or raise a limit",
        )
        for bucket, (id, *_) in holders.items()
    ][:MAX_FINDINGS]


async def _halted_holders(store: Store, keys: Keys, shard: int) -> list[Finding]:
    halted = ("ZRANGE", keys.halted_runs(shard), 0, LOOKED_AT - 1)
    ids, heads = await store.each(halted, ("HMGET", keys.every("run", shard), "state", "lines", "waits_for"))
    held = []
    for id, (head,) in zip(ids, heads, strict=True):
        state, buckets, waits_for = list_of(head) or ("", "", "")
        held += [(id, state, bucket) for bucket in (buckets or "").split() if bucket != waits_for]
    counts = await store.commands([("ZCOUNT", keys.run_line(bucket, shard), *WAITING) for _, _, bucket in held])
    return [
        Finding(
            "limit",
            "fault",
            f"the {state} run {id} holds a slot of {bucket_in_words(bucket)}, with {count} waiting",
            f"{command_line('run explain', id)}; then resume or terminate the run",
        )
        for (id, state, bucket), count in zip(held, map(whole, counts), strict=True)
        if count
    ][:MAX_FINDINGS]
