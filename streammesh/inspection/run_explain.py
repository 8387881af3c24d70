"""Why a run does not move, or how it ended: one line with the cause, from the server's current data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby

from streammesh.errors import RunNotFound, TaskNotFound
from streammesh.inspection.overview import MeshOverview
from streammesh.inspection.run_history import RunHistory, RunSteps
from streammesh.inspection.run_listing import RunListing, offered_by, stream_of
from streammesh.inspection.run_waits import Wait, in_words, signals_of, waited
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.registry.registry import Registry
from streammesh.runs.lost_waits import LostWaits
from streammesh.runs.record import RunRecord
from streammesh.store.lenient_replies import entries_of, number
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.times import duration

#: How many entries of the audit tail are searched.
BACK = 1000
#: How many open children are looked at, and the words of causes that end by no means of their own.
_CHILDREN, _FOR_PEOPLE = 4, frozenset(("nobody", "stuck", "paused", "idle"))
#: The most names of unread signals in one line.
_NAMED = 4
#: ms that a cancelled run has for its undos before its cause names the cancellation.
UNDOES = 5_000


@dataclass(frozen=True, slots=True)
class RunCause:
    """``word`` is stable and for programs, ``text`` is for people, ``state`` the run's.

    Words: finished failed cancelled · running lease_lost · signal call ask timer child idle lost (a parked run waits
    for it) · nobody soon · stuck · paused.
    """

    id: str
    state: str
    word: str
    text: str


class RunExplainer:
    """Explains the runs of one mesh. Read-only."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)
        self._status = MeshOverview(store, keys)
        self._steps = RunHistory(store, keys)
        self._tasks = TaskExplainer(store, keys)
        self._list = RunListing(store, keys)
        self._audit = LostWaits(store, keys)

    async def explain(self, id: str) -> RunCause:
        """The cause of the run's state. Raises RunNotFound."""
        return await self.judge(await self._steps.read(id))

    async def judge(self, run: RunSteps) -> RunCause:
        """The same for a run that was read already."""
        head, now = run.head, await self._status.now_ms()
        match head.state:
            case "succeeded" | "failed" | "cancelled":
                word, text = _ended(run, now)
            case "running":
                word, text = await self._running(run, now)
            case "queued":
                word, text = await self._queued(head, run, now)
            case "stuck":
                word, text = "stuck", head.fields.get("error", "")
                if "streammesh run resume" not in text:
                    text += f"; mend the code, then: streammesh run resume {head.id}"
            case "paused":
                since = await self._since(head, now)
                word, text = (
                    "paused",
                    f"paused by {head.fields.get('paused', 'somebody')}{since}; streammesh run resume {head.id}",
                )
            case _:
                word, text = await self._parked(run, now)
        if head.state in ("running", "queued", "parked"):
            text += _outlived(run, now)
        if unstarted := head.fields.get("unstarted"):
            text += f"; a child that nobody waits for is missing: {unstarted}"
        return RunCause(head.id, head.state, word, text)

    async def _running(self, run: RunSteps, now: int) -> tuple[str, str]:
        holder = run.head.fields.get("agent", "")
        attempt = run.head.fields.get("attempt", "1")
        left, beat = map(
            number,
            await self._store.commands([("PTTL", self._keys.agent(holder)), ("ZSCORE", self._keys.agents, holder)]),
        )
        silent = f"{duration((now - beat) / 1000)} ago" if beat else "long ago"
        if left > 0:
            return "running", f"on {holder} (activation {attempt}, last beat {silent})"
        able = await self._able(stream_of(run.head))
        then = "the next sweep gives it to another agent" if able else f"and no live agent has {_named(run.head)}"
        return "lease_lost", f"lease lost: {holder}, which executed it, beat last {silent}; {then}"

    async def _queued(self, head: RunRecord, run: RunSteps, now: int) -> tuple[str, str]:
        entry = head.fields.get("entry", "").partition("-")[0]
        since = f"waiting {duration((now - int(entry)) / 1000)}: " if entry.isdecimal() else ""
        name = stream_of(head)
        if not await self._able(name):
            others = [
                (one, agent.id)
                for agent in await self._registry.seen()
                for one in offered_by(agent)
                if one.partition("@")[0] == head.workflow
            ]
            versions = sorted(f"version {one.partition('@')[2] or 1} on {id}" for one, id in others)[:4]
            instead = f" (there is {', '.join(versions)})" if versions else ""
            return "nobody", f"{since}no live agent has {_named(head)}{instead}"
        queued, running = await self._list.waiting([name])
        more = max(0, queued[name] - 1)
        busy = f"; of {name}, {running[name]} run and {more} others wait" if running[name] or more else ""
        return "soon", f"{since}it should go on at once{busy}"

    async def _able(self, name: str) -> list[str]:
        return [agent.id for agent in await self._registry.seen() if name in offered_by(agent)]

    async def _since(self, head: RunRecord, now: int) -> str:
        events = self._keys.events(self._keys.shard_of(head.id))
        for entry, event in entries_of(await self._store.look("XREVRANGE", events, "+", "-", "COUNT", BACK)):
            if event.get("type") == "run.pause" and event.get("run") == head.id:
                return f" {duration((now - number(entry.partition('-')[0])) / 1000)} ago"
        return ""

    # -- parked

    async def _parked(self, run: RunSteps, now: int) -> tuple[str, str]:
        if begins := run.head.fields.get("begins"):
            return "timer", f"it begins in {duration(max(0.0, number(begins) - now) / 1000)}"
        if (left := number(run.head.fields.get("retry_at")) - now) > 0:
            return "timer", f"the code around it has failed (see the log); it is tried again in {duration(left / 1000)}"
        if not run.waits:
            return "idle", "it waits for nothing that could come: only a signal or a cancellation moves it"
        if run.waits[0].kind == "idle":
            return "idle", (
                "waits for nothing that could come, such as an asyncio.Event that nobody sets any more "
                f"[{run.waits[0].name}]: cancel it, or mend the code, and run it again from one of its steps (run fork)"
            )
        lost = (await self._audit.lost([run.head])).get(run.head.id)
        if lost:
            return "lost", (
                f"waits for {', '.join(lost[:4])}, of which nothing is left: deleted, or lost by the server; any live "
                "agent ends the wait within minutes, and the step fails"
            )
        parts: list[str] = []
        for are_calls, waits in groupby(run.waits, key=lambda wait: wait.kind == "call"):
            if are_calls:
                parts.append(await self._calls(list(waits)))
                continue
            for wait in waits:
                why = await self._child(wait.id) if wait.kind == "child" and len(parts) < _CHILDREN else ""
                parts.append(waited(wait, now) + why)
        return run.waits[0].kind, f"waits for {in_words(parts)}{_unread(run)}"

    async def _child(self, id: str) -> str:
        """Why a child does not move, where somebody has to act."""
        with suppress(RunNotFound):
            cause = await self.explain(id)
            if cause.word in _FOR_PEOPLE:
                return f", {cause.state}: {cause.text}"
        return ""

    async def _calls(self, calls: Sequence[Wait]) -> str:
        """The tasks that the run waits for, and why the oldest of them is where it is."""
        oldest = min(calls, key=lambda wait: wait.since or 0)
        try:
            cause = await self._tasks.explain(oldest.id)
            why = f"{cause.state}: {cause.text}"
        except TaskNotFound:
            why = "its record is gone"
        if len(calls) == 1:
            return f"{oldest.name} (task {oldest.id}), {why}"
        counts = ", ".join(f"{count} {name}" for name, count in Counter(wait.name for wait in calls).items())
        return f"{len(calls)} tasks ({counts}); the first, {oldest.id}, {why}"


def _unread(run: RunSteps) -> str:
    """The signals that the code has not taken, beside those that it asks for: a name may be misspelt."""
    names = dict.fromkeys(step.name for step in run.steps if step.state == "unread")
    if not names:
        return ""
    some = ", ".join(list(names)[:_NAMED]) + (", …" if len(names) > _NAMED else "")
    return f"; unread: signal {some} (it asks for {', '.join(signals_of(run.head)) or 'none'} now)"


def _named(head: RunRecord) -> str:
    return f"version {head.fields.get('version', '1')} of {head.workflow}"


def _outlived(run: RunSteps, now: int) -> str:
    """The cancellation after which the run goes on, in words; '' where there was none, or only just now."""
    cancel = next((step for step in run.steps if step.what == "cancel"), None)
    if cancel is None or cancel.began is None or now - cancel.began < UNDOES:
        return ""
    ago = duration((now - cancel.began) / 1000)
    return (
        f"; it was cancelled {cancel.name} {ago} ago, and goes on: it undoes something, or an `except` in its code has "
        f"caught that; streammesh run terminate {run.head.id} ends it"
    )


def _ended(run: RunSteps, now: int) -> tuple[str, str]:
    head = run.head
    ago = f"{duration((now - run.last) / 1000)} ago" if run.last is not None else ""
    on = f" on {head.fields['agent']}" if head.fields.get("agent") else ""
    if head.state == "succeeded":
        return "finished", f"{ago}{on}"
    said = head.fields.get("error", "")
    return head.state, f"{said}; {ago}"
