"""Tasks of capabilities with limits that live outside of the first shard, which has all limits of a mesh.

Clients put new tasks there. One that lives elsewhere, with its run, with its schedule or by the id that somebody gave
it, is forwarded: another task does its work in the first shard, and this one is put off until that has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.maintenance_wakeup import MaintenanceWakeup
from streammesh.agent.claiming.outcome import Cancel, Complete, Dead, Expire, Outcome, Reject, RetryLater
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.runtime.protected_tasks import unlisted
from streammesh.store.lenient_replies import fields_of
from streammesh.store.reply_listener import ended
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.wire.keys import LANES
from streammesh.wire.printable import logger
from streammesh.wire.reserved_entry_fields import HEADERS_TAKEN
from streammesh.wire.text_checks import truncated

#: Fields of an entry that the other task has as well, beside headers.
PASSED_ON = frozenset(["deadline", "hops", "via", "traceparent", "by", "key", "cost"])
#: Seconds after which a forwarded task looks for the other one by itself: soon where it was not there, since the agent
#: that wants to enqueue it may be killed. The end of the other one comes to it without that.
FIRST_LOOK, NEXT_LOOK = 2, 600
#: Seconds that a closing agent has for what it still has to say.
LAST_WORDS = 1.0

_ENDED = frozenset(str(state) for state in TaskState if state.final)
_log = logger("streammesh.agent")


class ForwardedTasks:
    """Forwards tasks, and brings their outcomes back."""

    def __init__(self, mesh: Mesh, wakeup: MaintenanceWakeup) -> None:
        self._mesh = mesh
        self._keys = mesh.keys
        self._wakeup = wakeup
        self._under_way: set[asyncio.Task[None]] = set()

    async def outcome(self, claim: TaskClaim, keep: int) -> Outcome | None:
        """The outcome of an attempt whose work is not to be done here, or no longer; None where it is. ``keep`` in
        ms."""
        try:
            return await (self._forward(claim, keep) if claim.shard else self._look_back(claim, keep))
        except MeshError as error:
            return RetryLater(
                truncated(f"another shard, which it needs for its limits, does not answer: {error}"), 1000
            )

    async def _forward(self, claim: TaskClaim, keep: int) -> Outcome | None:
        """The outcome of a task that lives elsewhere: that of its work, once there is one."""
        retried = error = None
        if claim.attempt > 1:
            retried, error = await self._mesh.store.command("HMGET", self._keys.task(claim.id), "retried", "error")
        id = self._keys.work_of(claim.id, retried or "")
        said = f"task {id} does its work, in the shard of its limits"
        if error != said and not await self._mesh.queue.limited.has(claim.capability):
            return None
        flat = await self._mesh.store.command("HGETALL", self._keys.task(id))
        work = TaskRecord(id, fields_of(flat))
        if flat and work.state.final:
            return await self._outcome_of(work, keep)
        # Only when this task is put off: else the end of the other one could come before that, and wake nobody.
        claim.on_settled = lambda: self._begin(self._send(claim, id))
        return RetryLater(said, 1000 * (NEXT_LOOK if flat else FIRST_LOOK))

    async def _outcome_of(self, work: TaskRecord, keep: int) -> Outcome:
        match work.state:
            case TaskState.SUCCEEDED:
                return Complete(work.fields["result"].encode(), keep)
            case TaskState.FAILED:
                return Reject(work.error, keep)
            case TaskState.CANCELLED:
                return Cancel(work.error, keep)
            case TaskState.EXPIRED:
                return Expire(work.error, keep)
        if letter := work.fields.get("letter"):
            # There is one dead letter for both, that of the task which somebody has enqueued.
            await self._mesh.store.command("XDEL", self._keys.dead(work.capability), letter)
        return Dead(work.error, work.fields.get("reason", "failed"), work.fields.get("error_detail", ""))

    async def _send(self, claim: TaskClaim, id: str) -> None:
        """Enqueue the task that does the work. It may be there already, and may have ended meanwhile."""
        fields = claim.fields
        extra = ["correlation", fields.get("correlation") or claim.id, "causation", claim.id]
        extra += ("waiters", f"forwarded={claim.id}")
        for name, value in fields.items():
            if name in PASSED_ON or name not in HEADERS_TAKEN:
                extra += (name if name in PASSED_ON else f"header.{name}", value)
        streams = {self._keys.tasks(claim.capability, lane, claim.shard): lane for lane in LANES}
        lane = streams.get(claim.stream, "normal")
        if lane != "normal":
            extra += ("priority", lane)
        word = await self._mesh.queue.put(claim.capability, id, fields.get("payload", "{}"), lane, tuple(extra))
        if word.rpartition(" ")[2] in _ENDED:
            await self._mesh.timers.resume(claim.id)
            self._wakeup.within(0.0)

    async def _look_back(self, claim: TaskClaim, keep: int) -> Outcome | None:
        """Whether somebody still waits for a task that does the work of another one."""
        origin = claim.fields.get("causation", "")
        if not origin or not claim.id.startswith(self._keys.work_of(origin)):
            return None
        state = await self._mesh.store.command("HGET", self._keys.task(origin), "state")
        if state is None or state in _ENDED:
            return Cancel(f"task {origin}, whose work it does, has ended", keep)
        # Its end is due work: see lua/lib/replies.lua.
        claim.on_settled = lambda: self._wakeup.within(0.0)
        return None

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        async def guarded() -> None:
            try:
                await work
            except MeshError as error:
                _log.warning("a forwarded task goes on later by itself: %s", error)

        task = unlisted(guarded())
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)

    async def close(self) -> None:
        """End; a task that could not be woken goes on by itself."""
        if self._under_way:
            await asyncio.wait(self._under_way, timeout=LAST_WORDS)
        await ended(list(self._under_way))
