"""Why a task is not running, or how it ended: one line with the cause, from the server's current data."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import product
from typing import Any

from streammesh.errors import TaskNotFound
from streammesh.inspection.limit_explain import explain_line
from streammesh.inspection.overview import MeshOverview
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.registry import Registry
from streammesh.serialization import codec
from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.wire.keys import GROUP, LANES, Keys
from streammesh.wire.names import known_id, raw_tag
from streammesh.wire.times import duration

#: How many events of the members feed, and how many entries before a task, are read.
BACK = 1000
AHEAD = 100


@dataclass(frozen=True, slots=True)
class Cause:
    """``word`` is stable and for programs, ``text`` is for people, ``state`` the task's.

    Words: finished rejected dead cancelled expired · running lease_lost cancelling · due delayed retry · paused nobody
    draining limited busy inbox soon.
    """

    id: str
    state: TaskState
    word: str
    text: str


class TaskExplainer:
    """Explains the tasks of one mesh. Read-only."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)
        self._status = MeshOverview(store, keys)

    async def explain(self, id: str) -> Cause:
        """The cause of the task's state. Raises TaskNotFound."""
        flat, now = await asyncio.gather(
            self._store.command("HGETALL", self._keys.task(known_id(id, "task id"))), self._status.now_ms()
        )
        fields: Mapping[str, str] = fields_of(flat) or await self._unclaimed(id)
        if not fields:
            raise TaskNotFound(
                f"there is no task {id}: never enqueued in this mesh, or finished longer ago than its retention", id=id
            )
        record = TaskRecord(id, fields)
        if record.state.final:
            word, text = _finished(record, now)
            if record.state is TaskState.DEAD:
                text += await self._again(record)
        elif record.state is TaskState.RUNNING:
            word, text = await self._running(record, now)
        elif record.state is TaskState.DELAYED:
            if work := await self._forwarded(record):
                cause = await self.explain(work)
                text = f"its limits are in another shard, where task {work} does its work; that one is {cause.state}: "
                return Cause(id, record.state, cause.word, text + cause.text)
            word, text = await self._delayed(record, now)
        else:
            word, text = await self._queued(record, now)
        return Cause(id, record.state, word, text + _expires(record, now) + await self._goes_on(record))

    async def _unclaimed(self, id: str) -> dict[str, Any]:
        """A task that came by a bare XADD has no record before it is claimed: look for its entry."""
        tag, _, entry = id.partition("~")
        for name in await self._status.names() if entry else ():
            for lane, shard in product(LANES, range(self._keys.shards)):
                stream = self._keys.tasks(name, lane, shard)
                if tag != raw_tag(stream, shard):
                    continue
                try:
                    got = await self._store.command("XRANGE", stream, entry, entry)
                except Exception:
                    # The text behind the mark is no entry id, so it is no such task either.
                    continue
                if got:
                    return {
                        "state": "queued",
                        "capability": name,
                        "entry": entry,
                        "enqueued_at": entry.partition("-")[0],
                    }
        return {}

    async def _goes_on(self, record: TaskRecord) -> str:
        """Says that the code of its last attempt still runs, though the attempt is over."""
        behind = record.agent and await self._store.command("HGET", self._keys.agent(record.agent), "behind")
        if record.id not in (behind or "").split():
            return ""
        return f"; that attempt is over, but its code goes on, and takes a slot of {record.agent} until it ends"

    async def _again(self, record: TaskRecord) -> str:
        """Says how a dead task runs again: its letter may have been removed."""
        entry, letters = record.fields.get("letter"), self._keys.dead(record.capability, self._keys.shard_of(record.id))
        if entry and list_of(await self._store.look("XRANGE", letters, entry, entry)):
            return f", kept for `streammesh dead replay {record.id}`"
        return f"; its dead letter was removed, and `streammesh task retry {record.id}` runs it again all the same"

    # -- running

    async def _running(self, record: TaskRecord, now: int) -> tuple[str, str]:
        holder = record.agent
        key = self._keys.agent(holder)
        left, beat = map(number, await self._store.commands([("PTTL", key), ("ZSCORE", self._keys.agents, holder)]))
        for_long = duration(_age(record, "started_at", now))
        if left > 0:
            silent = f", last beat {duration((now - beat) / 1000)} ago" if beat else ""
            text = f"on {holder} for {for_long} (attempt {record.attempt}{silent})"
            if record.fields.get("cancel"):
                return "cancelling", f"{text}; asked to stop by {record.fields['cancel']}"
            text += f"; its lease is renewed as long as {holder} beats, else held for {duration(left / 1000)}"
            return "running", text + await self._caused(record, now)
        others = await self._able(record)
        then = "the next sweep gives it to another agent" if others else f"and {await self._nobody(record, now)}"
        silent = f" {duration((now - beat) / 1000)} ago" if beat else ""
        return (
            "lease_lost",
            f"lease lost: {holder}, which ran it (attempt {record.attempt}), beat last{silent or ' long ago'}; {then}",
        )

    async def _caused(self, record: TaskRecord, now: int) -> str:
        """Says why a task that it enqueued, and perhaps waits for, does not run."""
        flow = record.fields.get("correlation") or record.id
        keys = [self._keys.flow(flow, shard) for shard in range(self._keys.shards)]
        stories = await self._store.commands([("LRANGE", key, -BACK // 10, -1) for key in keys])
        lines = [codec.decode(line) for story in stories if isinstance(story, list) for line in story]
        ids = [line["id"] for line in lines if "task" in line and line.get("causation") == record.id]
        records = await self._store.commands([("HGETALL", self._keys.task(id)) for id in ids])
        for id, flat in zip(ids, records, strict=True):
            child = TaskRecord(id, fields_of(flat))
            if child.fields.get("state") == TaskState.QUEUED:
                kind, why = await self._queued(child, now)
                if kind == "busy":
                    why += "; a task keeps its slot while it waits for another one, a workflow does not"
                return f"; {child.capability} {id}, which it enqueued, is {why}"
        return ""

    # -- delayed

    async def _forwarded(self, record: TaskRecord) -> str:
        """The task that does its work in the shard of its limits; '' where there is none."""
        if not self._keys.shard_of(record.id):
            return ""
        work = self._keys.work_of(record.id, record.fields.get("retried", ""))
        return work if await self._store.command("EXISTS", self._keys.task(work)) else ""

    async def _delayed(self, record: TaskRecord, now: int) -> tuple[str, str]:
        due = number(record.fields.get("due"), now)
        retry = "failures" in record.fields or record.error
        why = f"after error in attempt {record.attempt}: {record.error}" if retry else "as it was asked to"
        if due <= now and (previous := record.fields.get("debounce_after")):
            return "delayed", f"waits for task {previous}, which has the same debounce key and has not ended"
        if due <= now:
            anybody = await self._registry.seen()
            who = "an agent is about to queue it" if anybody else "but no live agent is there to queue it"
            return "due", f"is due since {duration((now - due) / 1000)}, {who}; {why}"
        what = "next attempt in" if retry else "starts in"
        return "retry" if retry else "delayed", f"{what} {duration((due - now) / 1000)}, {why}"

    # -- queued

    async def _queued(self, record: TaskRecord, now: int) -> tuple[str, str]:
        waited = f"waiting {duration(_age(record, 'enqueued_at', now))}: "
        capability, to = record.capability, record.fields.get("to")
        if to:
            return "inbox", waited + await self._in_inbox(to, record)
        paused, able = await asyncio.gather(
            self._store.look("HGET", self._keys.cap(capability), "paused"), self._able(record)
        )
        if paused and isinstance(paused, str):
            return (
                "paused",
                waited + f"capability {capability} is paused by {paused}{await self._since(capability, now)}",
            )
        if not able:
            return "nobody", waited + await self._nobody(record, now)
        open_ones = [agent for agent in able if agent.state == "ready"]
        if not open_ones:
            names = ", ".join(sorted(agent.id for agent in able)[:4])
            return "draining", waited + f"only agents that take no new work offer {capability}: {names}"
        if record.fields.get("entry") == "":
            return "limited", waited + await explain_line(self._store, self._keys, record, now)
        busy, slots = sum(agent.busy for agent in open_ones), sum(agent.slots for agent in open_ones)
        ahead = await self._ahead(record)
        if busy >= slots:
            who = f"all {len(open_ones)} agents are" if len(open_ones) > 1 else f"its one agent {open_ones[0].id} is"
            behind = [id for agent in open_ones for id in agent.behind]
            stuck = f", {len(behind)} of them by code that goes on after its attempt: {', '.join(behind[:4])}"
            return "busy", waited + f"{who} busy ({busy} of {slots} slots{stuck if behind else ''}), {ahead} before it"
        return "soon", waited + f"{slots - busy} of {slots} slots are free, {ahead} before it; it should start at once"

    async def _in_inbox(self, to: str, record: TaskRecord) -> str:
        agent = next((one for one in await self._registry.seen() if one.id == to), None)
        if agent is None:
            return f"it is for {to}, which is gone; a sweep moves it to another agent that offers {record.capability}"
        if agent.busy >= agent.slots:
            return f"it is for {to}, which is busy ({agent.busy} of {agent.slots} slots)"
        return (
            f"it is for {to}, which is {agent.state} with {agent.slots - agent.busy} free slots; it should start at "
            "once"
        )

    async def _able(self, record: TaskRecord) -> list[AgentInfo]:
        return [agent for agent in await self._registry.seen() if record.capability in agent.capabilities]

    async def _since(self, capability: str, now: int) -> str:
        acts = await self._store.look("XREVRANGE", self._keys.control, "+", "-", "COUNT", BACK)
        for entry, act in entries_of(acts):
            if act.get("type") == "pause" and act.get("capability") == capability:
                return f" {duration((now - number(entry.partition('-')[0])) / 1000)} ago"
        return ""

    async def _ahead(self, record: TaskRecord) -> str:
        """How many entries wait before this one, in its lane."""
        shard = self._keys.shard_of(record.id)
        stream = self._keys.tasks(record.capability, record.fields.get("priority", "normal"), shard)
        groups = await self._store.look("XINFO", "GROUPS", stream)
        last = next(
            (group["last-delivered-id"] for flat in list_of(groups) if (group := fields_of(flat)).get("name") == GROUP),
            "0-0",
        )
        found = await self._store.look(
            "XRANGE", stream, f"({last}", f"({record.fields.get('entry', last)}", "COUNT", AHEAD
        )
        before = list_of(found)
        return (
            f"more than {AHEAD - 1} tasks"
            if len(before) >= AHEAD
            else f"{len(before)} tasks"
            if len(before) != 1
            else "1 task"
        )

    async def _nobody(self, record: TaskRecord, now: int) -> str:
        """Says that no live agent offers it, and how the last one that did was lost."""
        capability = record.capability
        text = f"no live agent offers {capability}"
        index = ("SMEMBERS", self._keys.cap_agents(capability))
        (members, scores), feed = await asyncio.gather(
            self._store.each(index, ("ZSCORE", self._keys.agents, "*")),
            self._store.look("XREVRANGE", self._keys.members, "+", "-", "COUNT", BACK),
        )
        silent = [(number(score), member) for member, (score,) in zip(members, scores, strict=True) if number(score)]
        if silent:
            # Live agents remove dead ones from the registry; nobody removes the last one to die.
            beat, member = max(silent)
            return f"{text} (last: {member}, silent for {duration((now - beat) / 1000)})"
        without: dict[str, str] = {}
        for entry, event in entries_of(feed):
            agent, ago = event.get("agent", ""), duration((now - int(entry.partition("-")[0])) / 1000)
            if capability in event.get("capabilities", "").split():
                if event.get("type") in ("died", "left"):
                    return f"{text} (last: {agent}, {event['type']} {ago} ago)"
                if agent in without:
                    return f"{text} (last: {agent}, which withdrew it {without[agent]} ago)"
            elif event.get("type") == "changed":
                without[agent] = ago
        return text


def _expires(record: TaskRecord, now: int) -> str:
    deadline = number(record.fields.get("deadline"))
    if record.state.final or not deadline:
        return ""
    left = (deadline - now) / 1000
    return f"; it expires in {duration(left)}" if left > 0 else f"; its deadline passed {duration(-left)} ago"


def _finished(record: TaskRecord, now: int) -> tuple[str, str]:
    ended = _age(record, "finished_at", now)
    ago = f"{duration(ended)} ago"
    began = _age(record, "started_at", now)
    on = f" on {record.agent}" if record.agent else ""
    match record.state:
        case TaskState.SUCCEEDED:
            took = f" after {duration(began - ended)}" if began is not None and ended is not None else ""
            return "finished", f"{ago}{on}{took} (attempt {record.attempt})"
        case TaskState.FAILED:
            return "rejected", f"its handler rejected it {ago}{on}: {record.error}"
        case TaskState.CANCELLED:
            return "cancelled", f"{record.error or 'cancelled'}, {ago}"
        case TaskState.EXPIRED:
            return "expired", f"{record.error or 'its deadline passed'}, {ago}"
        case _:
            word = record.fields.get("reason", "dead")
            failures = whole(record.fields.get("failures"))
            reason = {"attempts": f"it failed {failures} times", "failed": "it failed, and is not to be retried"}.get(
                word, word.replace("_", " ")
            )
            return "dead", f"{reason}: {record.error}; {ago}"


def _age(record: TaskRecord, name: str, now: int) -> float | None:
    """Seconds since the point in time in that field."""
    text = record.fields.get(name, "")
    try:
        ms = float(text) if text.isdigit() else datetime.fromisoformat(text).timestamp() * 1000
    except ValueError:
        return None
    return max(0.0, (now - ms) / 1000)
