"""The outcomes of tasks: pushed to the client, and read from the record when the push was missed."""

from __future__ import annotations

import asyncio
import contextlib
import difflib
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from streammesh.errors import (
    AuctionCancelled,
    AuctionExpired,
    AuctionFailed,
    AuctionNotFound,
    MeshError,
    NoBids,
    ResultTimeout,
    RunCancelled,
    RunFailed,
    RunNotFound,
    TaskCancelled,
    TaskDead,
    TaskExpired,
    TaskFailed,
    TaskNotFound,
    UpdateFailed,
)
from streammesh.runtime.protected_tasks import behind
from streammesh.serialization import codec
from streammesh.store.batcher import Batch
from streammesh.store.lenient_replies import whole
from streammesh.store.reply_listener import Answer, Replies
from streammesh.store.store import Store
from streammesh.tasks.record import TaskState
from streammesh.wire.error_text import error_type_of
from streammesh.wire.keys import Keys
from streammesh.wire.option_checks import LONGEST_SPAN, seconds
from streammesh.wire.printable import logger

#: States in which the outcome of a task or run is open.
_OPEN = frozenset(
    ("queued", "delayed", "running", "parked", "paused", "stuck", "open", "deciding", "awarded", "working")
)

#: States whose answer is an error, and the fields of the record that say more about it.
_TOLD = frozenset((TaskState.FAILED, TaskState.DEAD))
_CUT_OFF = {"cancelled": TaskCancelled, "expired": TaskExpired}
_ABOUT = ("reason", "attempt", "error_detail")
#: Reasons of dead letters whose error begins with the class name of what the code raised.
_RAISED = frozenset(("failed", "attempts", "boundary", "unperformable"))
#: The advice to a caller whose timeout has passed.
_GOES_ON = "; it goes on, ask again by its id"
_log = logger("streammesh.tasks")
#: How long, in seconds, the record is asked for more about an outcome.
ASKING = 2.0


class Results:
    """Waits for the outcomes of tasks, for one client."""

    def __init__(self, store: Store, keys: Keys, replies: Replies) -> None:
        self._store = store
        self._keys = keys
        self._replies = replies
        replies.look = self._look
        self._asks = [self._asking(shard) for shard in range(keys.shards)]
        #: Capabilities that were checked once: each is warned about at most once.
        self._checked: set[str] = set()
        self._records: Batch[str, list[str | None]] = Batch(self._read, limit=500)

    async def _read(self, keys: list[str]) -> Sequence[list[str | None]]:
        replies = await self._store.commands([("HMGET", key, *_ABOUT) for key in keys])
        return [[None] * len(_ABOUT) if isinstance(reply, Exception) else reply for reply in replies]

    def _asking(self, shard: int) -> Batch[str, tuple[str, str, str]]:
        async def send(ids: list[str]) -> Sequence[tuple[str, str, str]]:
            flat: list[str] = await self._store.run(
                "task_wait", [self._keys.prefix(shard)], [self._replies.client, *ids]
            )
            return [(flat[i], flat[i + 1], flat[i + 2]) for i in range(0, len(flat), 3)]

        return Batch(send, limit=1000)

    async def ask(self, id: str) -> Answer:
        """The state of ``id`` now; while it is open, this client is told of its outcome from then on."""
        state, result, error = await self._asks[self._keys.shard_of(id)].put(id)
        return Answer(id, state, result if state in (TaskState.SUCCEEDED, "done") or id.startswith("vote ") else error)

    async def watch(self, id: str) -> None:
        """Let this client be told of every change of the task ``id``, until it has ended."""
        prefix = self._keys.prefix(self._keys.shard_of(id))
        await self._store.run("task_wait", [prefix], [f"watched {self._replies.client}", id])

    async def _look(self, ids: list[str]) -> list[Answer]:
        answers = await asyncio.gather(*(behind(self.ask(id)) for id in ids))
        with contextlib.suppress(MeshError):
            await self._warn_of_vain([answer.id for answer in answers if answer.state == TaskState.QUEUED])
        return [answer for answer in answers if not is_open(answer.state)]

    async def _warn_of_vain(self, queued: list[str]) -> None:
        """Log, once for each capability, that nobody is there who could do what this client waits for."""
        tasks = [id for id in queued if " " not in id][:100]
        for id, name in zip(
            tasks, await self._store.commands(("HGET", self._keys.task(id), "capability") for id in tasks), strict=True
        ):
            if isinstance(name, str) and name not in self._checked:
                self._checked.add(name)
                if vain := await self._unoffered(name):
                    _log.warning("task %s waits: %s", id, vain)

    async def _unoffered(self, name: str) -> str:
        """In words, that no live agent offers the capability, and which one may be meant; '' where one does."""
        able = await self._store.command("SMEMBERS", self._keys.cap_agents(name))
        if able and await self._store.command("EXISTS", *map(self._keys.agent, able)):
            return ""
        used = await self._store.command("SMEMBERS", self._keys.caps())
        close = difflib.get_close_matches(name, {*used} - {name}, n=1)
        return f"no live agent offers {name}" + (f"; did you mean {close[0]}?" if close else "")

    async def result(
        self,
        id: str,
        timeout: float | timedelta | None = None,
        told: asyncio.Future[Answer] | None = None,
        *,
        asked: float | None = None,
    ) -> Any:
        """The result of the task ``id``. ``told`` is the future of an answer that will be pushed to this
        client; without it the record is read, and the client put on its list of waiters. ``asked`` is the
        caller's own timeout, for the error text. After the timeout, even one of 0, the record is read once
        more: the task may have ended meanwhile.
        """
        if timeout is not None:
            # A negative timeout is no mistake: it may be the result of a calculation.
            timeout = seconds(timeout, "timeout", least=-LONGEST_SPAN)
        future = told or self._replies.expect(id)
        answer: Answer | None = None
        try:
            async with asyncio.timeout(timeout):
                if told is None:
                    answer = await self.ask(id)
                if answer is None or answer.state in _OPEN:
                    answer = await future
                if answer.value is None:
                    answer = await self.ask(id)
        except TimeoutError:
            answer, about = await self._standing(id)
            if answer is None:
                raise self._late(id, asked or timeout or 0.0, about) from None
        finally:
            self._replies.forget(id, future)
        if answer.state in _TOLD and not id.startswith(("auction ", "update ")):
            raise _failure(answer, await self._more(id))
        if answer.state in _CUT_OFF and " " not in id:
            more = await self._more(id)
            attempts, detail = whole(more.get("attempt")), more.get("error_detail", "")
            raise _CUT_OFF[answer.state](answer.value or answer.state, id=id, attempts=attempts, detail=detail)
        return _outcome(answer)

    @staticmethod
    def _late(id: str, waited: float, about: str) -> ResultTimeout:
        what = id if " " in id else f"task {id}"
        waited = round(waited, 1) if waited >= 1 else float(f"{waited:.2g}")
        return ResultTimeout(f"{what} has no outcome after {waited:g} s{about}", id=id)

    async def _more(self, id: str) -> dict[str, str]:
        """More fields from the record of a failure, besides its error; none where the record cannot be read."""
        key = self._keys.run(id.removeprefix("run ")) if id.startswith("run ") else self._keys.task(id)
        try:
            async with asyncio.timeout(ASKING):
                fields = await self._records.put(key)
        except (MeshError, TimeoutError):
            return {}
        return {name: text for name, text in zip(_ABOUT, fields, strict=True) if text}

    async def _standing(self, id: str) -> tuple[Answer | None, str]:
        """The outcome, if there is one by now; else, in words, the state as far as the record can be read, and what to
        do."""
        try:
            async with asyncio.timeout(ASKING):
                answer = await self.ask(id)
                state = answer.state
                if state not in _OPEN:
                    return answer, ""
                if state == "stuck":
                    why = await self._store.command("HGET", self._keys.run(id.removeprefix("run ")), "error")
                    cure = f"`streammesh run explain {id.removeprefix('run ')}` says what to do"
                    return None, f": it is stuck, and waits for an operator: {why}; {cure}"
                if " " in id or state != TaskState.QUEUED:
                    return None, f": it is {state}{_GOES_ON}"
                name = await self._store.command("HGET", self._keys.task(id), "capability")
                vain = await self._unoffered(name or "")
        except (MeshError, TimeoutError):
            return None, _GOES_ON
        return None, f": it is {state}{vain and f', and {vain}'}{_GOES_ON}"


def is_open(state: str) -> bool:
    """Whether the outcome of a task or run in that state is open."""
    return state in _OPEN


def _failure(answer: Answer, more: dict[str, str]) -> Exception:
    """The error of a task or a run that has failed; ``more`` are fields of its record."""
    said = answer.value or ""
    detail, reason = more.get("error_detail", ""), more.get("reason", "")
    if answer.id.startswith("run "):
        return RunFailed(said, id=answer.id[4:], error_type=error_type_of(said), detail=detail)
    attempts = whole(more.get("attempt"))
    if answer.state == TaskState.FAILED:
        return TaskFailed(said, id=answer.id, error_type=reason, attempts=attempts)
    kind = error_type_of(said) if reason in _RAISED else ""
    return TaskDead(said, id=answer.id, reason=reason, error_type=kind, attempts=attempts, detail=detail)


def _run_outcome(answer: Answer, said: str) -> Any:
    match answer.state:
        case "succeeded":
            return codec.decode(said, what="result", limit=64 * 1024 * 1024)
        case "cancelled":
            raise RunCancelled(said or "cancelled", id=answer.id[4:])
        case _:
            raise RunNotFound(
                f"there is no {answer.id}: never started in this mesh, or finished longer ago than its retention",
                id=answer.id[4:],
            )


def _auction_outcome(answer: Answer, said: str) -> Any:
    id = answer.id.removeprefix("auction ")
    match answer.state:
        case "done":
            return codec.decode(said, what="result")
        case "failed":
            raise AuctionFailed(said, id=id, error_type=error_type_of(said))
        case "cancelled":
            raise AuctionCancelled(said or "cancelled", id=id)
        case "expired":
            raise AuctionExpired(said, id=id)
        case "no_bids" | "all_refused":
            raise NoBids(said, id=id)
        case _:
            raise AuctionNotFound(
                f"there is no {answer.id}: never opened in this mesh, or ended longer ago than its retention", id=id
            )


def _update_outcome(answer: Answer, said: str) -> Any:
    if answer.state == "succeeded":
        return codec.decode(said, what="answer")
    run = answer.id.removeprefix("update ").rpartition("/")[0]
    if answer.state == "failed":
        raise UpdateFailed(said, id=run, error_type=error_type_of(said))
    raise UpdateFailed(f"the answer to {answer.id} is no longer kept", id=run)


def _outcome(answer: Answer) -> Any:
    """The result, or the error that the state stands for."""
    said = answer.value or ""
    if answer.id.startswith("run "):
        return _run_outcome(answer, said)
    if answer.id.startswith("auction "):
        return _auction_outcome(answer, said)
    if answer.id.startswith("update "):
        return _update_outcome(answer, said)
    if answer.state == TaskState.SUCCEEDED:
        return codec.decode(said, what="result")
    raise TaskNotFound(
        f"there is no task {answer.id}: never enqueued in this mesh, or finished longer ago than its retention",
        id=answer.id,
    )
