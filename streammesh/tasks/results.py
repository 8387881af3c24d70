"""Waits for the results of tasks, runs, updates and auctions.

Redis pushes each outcome to the client. If the push is missed, the outcome is read from the record.
"""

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
from streammesh.runtime.protected_tasks import background_task
from streammesh.runtime.root_causes import cause_type_in, with_cause
from streammesh.serialization import codec
from streammesh.serialization.large_reference import LargeValue, reference_in
from streammesh.store.batcher import Batch
from streammesh.store.lenient_replies import fields_of, whole
from streammesh.store.pending_write import PendingWrite
from streammesh.store.reply_listener import Replies
from streammesh.store.reply_waits import Answer
from streammesh.store.storage.large_values import LargeValues
from streammesh.store.store import Store
from streammesh.tasks.record import TaskState
from streammesh.text.commands import command_line
from streammesh.text.printable import logger
from streammesh.wire.durability import PRIMARY
from streammesh.wire.error_text import error_type_of
from streammesh.wire.keys import Keys
from streammesh.wire.option_checks import LONGEST_SPAN, seconds
from streammesh.wire.roles import role_parts

#: The states of a task, run or auction that has not finished.
_OPEN = frozenset(
    ("queued", "delayed", "running", "parked", "paused", "stuck", "open", "deciding", "awarded", "working")
)

_FAILURE_STATES = frozenset((TaskState.FAILED, TaskState.DEAD))
_STOP_ERRORS = {"cancelled": TaskCancelled, "expired": TaskExpired}
_DETAIL_FIELDS = ("reason", "attempt", "error_detail", "state", "cause_type", "cause_data")
#: Dead-letter reasons whose error text starts with an exception class name.
_EXCEPTION_REASONS = frozenset(("failed", "attempts", "boundary", "unperformable"))
_STILL_OPEN_HINT = "; it was not cancelled, so you can wait for it again by its ID"
_log = logger("streammesh.tasks")
#: The time allowed for an extra read of a record, such as for error details.
LOOKUP_TIMEOUT_S = 2.0


class Results:
    """Waits for outcomes on behalf of one client."""

    def __init__(self, store: Store, keys: Keys, replies: Replies) -> None:
        self._store = store
        self._keys = keys
        self._replies = replies
        self._values = LargeValues(store, keys)
        replies.look = self._poll
        self._state_batchers = [self._new_state_batcher(shard) for shard in range(keys.shards)]
        #: Capabilities already checked for live agents, so that each causes at most one warning.
        self._checked: set[str] = set()
        self._records: Batch[str, list[str | None]] = Batch(self._read, limit=500)

    async def _read(self, keys: list[str]) -> Sequence[list[str | None]]:
        replies = await self._store.commands([("HMGET", key, *_DETAIL_FIELDS) for key in keys])
        return [[None] * len(_DETAIL_FIELDS) if isinstance(reply, Exception) else reply for reply in replies]

    def _new_state_batcher(self, shard: int) -> Batch[str, tuple[str, str, str]]:
        async def send(ids: list[str]) -> Sequence[tuple[str, str, str]]:
            waits = self._replies.unplaced(ids)
            flat = await self._confirmed_states(shard, ids, with_position=bool(waits))
            position = flat.pop() if waits else ""
            for wait in waits:
                wait.begin(position)
            return [(flat[i], flat[i + 1], flat[i + 2]) for i in range(0, len(flat), 3)]

        return Batch(send, limit=1000)

    async def _confirmed_states(self, shard: int, ids: list[str], *, with_position: bool) -> list[str]:
        """Call `task_wait`. If work waits for replicas, only the caller's timeout limits the wait for an outcome."""
        client = self._replies.client
        keys = [self._keys.prefix(shard), *([self._keys.replies(client, shard)] if with_position else ())]
        while True:
            try:
                return [*await self._store.run("task_wait", keys, [client, *ids])]
            except PendingWrite as pending:
                if not _has_outcome(pending.reply[: 3 * len(ids)]) or await pending.wait():
                    return [*pending.reply]

    async def ask(self, id: str) -> Answer:
        """Return the current state of ``id``. If it is still open, subscribe this client to its outcome."""
        state, result, error = await self._state_batchers[self._keys.shard_of(id)].put(id)
        return Answer(id, state, result if state in (TaskState.SUCCEEDED, "done") or id.startswith("vote ") else error)

    async def watch(self, id: str) -> None:
        """Subscribe this client to every change of a task or run, until it finishes."""
        self._replies.may_have_unread = True
        prefix = self._keys.prefix(self._keys.shard_of(id))
        await self._store.run("task_wait", [prefix], [f"watched {self._replies.client}", id], durability=PRIMARY)

    async def _poll(self, ids: list[str]) -> list[Answer]:
        answers = await asyncio.gather(*(background_task(self.ask(id)) for id in ids))
        with contextlib.suppress(MeshError):
            await self.warn_if_unserved([answer.id for answer in answers if answer.state == TaskState.QUEUED])
            await self.warn_if_unserved(await self._role_tasks(answers))
        return [answer for answer in answers if not is_open(answer.state)]

    async def _role_tasks(self, answers: Sequence[Answer]) -> list[str]:
        """Return the queued tasks of the open votes and collections among ``answers``."""
        votes = [answer.id[5:] for answer in answers if answer.id.startswith("vote ") and is_open(answer.state)][:100]
        lists = await self._store.commands(("HGET", self._keys.vote(id), "tasks") for id in votes)
        tasks = [id for words in lists if isinstance(words, str) for id in words.split()[1::2]][:1000]
        states = await self._store.commands(("HGET", self._keys.task(id), "state") for id in tasks)
        return [id for id, state in zip(tasks, states, strict=True) if state == TaskState.QUEUED]

    async def warn_if_unserved(self, queued: list[str]) -> None:
        """Warn once per capability if no live agent can run a task that this client or a run is waiting for."""
        tasks = [id for id in queued if " " not in id][:100]
        names = await self._store.commands(("HGET", self._keys.task(id), "capability") for id in tasks)
        for name, id in {name: id for name, id in zip(names, tasks, strict=True) if isinstance(name, str)}.items():
            if name in self._checked:
                continue
            self._checked.add(name)
            role = role_parts(name)
            if problem := await self._describe_unserved(name):
                _log.warning("task %s%s is waiting: %s", id, f" of the role {role[0]}" if role else "", problem)
            elif role:
                # The role is only busy, but may lose its agents later.
                self._checked.discard(name)

    async def _describe_unserved(self, name: str) -> str:
        """Return a message, with a spelling suggestion, if no live agent offers the capability. Otherwise return ''."""
        agents = await self._store.command("SMEMBERS", self._keys.cap_agents(name))
        if agents and await self._store.command("EXISTS", *map(self._keys.agent, agents)):
            return ""
        capabilities = await self._store.command("SMEMBERS", self._keys.caps())
        similar = difflib.get_close_matches(name, {*capabilities} - {name}, n=1)
        return f"no live agent offers {name}" + (f"; did you mean {similar[0]}?" if similar else "")

    async def _describe_unserved_run(self, id: str) -> str:
        """Return a clause for a timeout error if no live agent offers the run's workflow. Otherwise return ''."""
        name, version = await self._store.command("HMGET", self._keys.run(id), "capability", "version")
        wanted = f"{name}" if version in (None, "1") else f"{name}@{version}"
        agents = await self._store.command("ZRANGE", self._keys.agents, 0, -1)
        lists = await self._store.commands(("HGET", self._keys.agent(agent), "workflows") for agent in agents)
        offered = {workflow for names in lists if isinstance(names, str) for workflow in names.split()}
        if wanted in offered:
            return ""
        similar = difflib.get_close_matches(wanted, offered, n=1)
        return f", and no live agent offers the workflow {wanted}" + (
            f" (did you mean {similar[0]}?)" if similar else ""
        )

    async def result(
        self,
        id: str,
        timeout: float | timedelta | None = None,
        pushed: asyncio.Future[Answer] | None = None,
        *,
        asked: float | None = None,
    ) -> Any:
        """Wait for ``id`` to finish and return its result.

        ``pushed`` is the future of an existing subscription. Without it, this method reads the record and subscribes.
        ``asked`` is the caller's original timeout, for the error message. After any timeout, including 0, the record is
        read once more in case the task has just finished.
        """
        if timeout is not None:
            # Allow a negative timeout, which can result from computing the remaining time.
            timeout = seconds(timeout, "timeout", least=-LONGEST_SPAN)
        future, scope = pushed or self._replies.expect_new(id), asyncio.timeout(timeout)
        answer: Answer | None = None
        subscribed = True
        try:
            async with scope:
                if pushed is None:
                    answer = await self.ask(id)
                    subscribed = answer.state in _OPEN
                if answer is None or answer.state in _OPEN:
                    answer = await future
                if answer.value is None:
                    answer = await self.ask(id)
        except TimeoutError:
            answer, explanation = await self._final_check(id)
            if answer is None:
                raise self._timeout_error(id, asked or timeout or 0.0, explanation) from None
        finally:
            self._replies.forget(id, future, subscribed=subscribed)
        if answer.state in _FAILURE_STATES:
            record = f"{id.removeprefix('auction ')}/work" if id.startswith("auction ") else id
            raise _failure(answer, await self._read_details(record))
        if answer.state in _STOP_ERRORS and " " not in id:
            details = await self._read_details(id)
            attempts, detail = whole(details.get("attempt")), details.get("error_detail", "")
            raise _STOP_ERRORS[answer.state](answer.value or answer.state, id=id, attempts=attempts, detail=detail)
        if answer.state in ("succeeded", "done") and (large := reference_in(answer.value or "")):
            return await self._load(id, large, scope.when())
        return _outcome(answer)

    async def _load(self, id: str, large: LargeValue, deadline: float | None) -> Any:
        try:
            return await self._values.load(large, deadline)
        except TimeoutError:
            external = self._store.external if large["stored_in"] == "storage" else None
            raise ResultTimeout(
                f"{id if ' ' in id else f'task {id}'} has finished, but its result ({large.size} bytes) did not arrive "
                f"from {(external or self._store).where} within the timeout; check that server, and wait again",
                id=id,
            ) from None

    def _timeout_error(self, id: str, waited: float, explanation: str) -> ResultTimeout:
        if reason := self._store.confirmations.why_waiting(self._keys.prefix(self._keys.shard_of(id))):
            explanation += f". Results wait while {reason}"
        what = id if " " in id else f"task {id}"
        waited = round(waited, 1) if waited >= 1 else float(f"{waited:.2g}")
        return ResultTimeout(f"{what} did not finish within {waited:g} s{explanation}", id=id)

    async def _read_details(self, id: str) -> dict[str, str]:
        """Return the failure details from the record, or an empty dict if the record cannot be read."""
        key = self._keys.run(id.removeprefix("run ")) if id.startswith("run ") else self._keys.task(id)
        if id.startswith("update "):
            run, _, update = id[7:].rpartition("/")
            key = self._keys.update(run, update)
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                fields = await self._records.put(key)
        except (MeshError, TimeoutError):
            return {}
        return {name: text for name, text in zip(_DETAIL_FIELDS, fields, strict=True) if text}

    async def _final_check(self, id: str) -> tuple[Answer | None, str]:
        """Return the outcome if it exists by now. Otherwise return None and an explanation for the timeout error."""
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                answer = await self.ask(id)
                state = answer.state
                if state not in _OPEN:
                    return answer, ""
                if state == "stuck":
                    error = await self._store.command("HGET", self._keys.run(id.removeprefix("run ")), "error")
                    explain = command_line("run explain", id.removeprefix("run "), mesh=self._keys.namespace)
                    return None, f": it is stuck and needs an operator: {error}; run `{explain}` for next steps"
                if id.startswith("run ") and state == "queued":
                    return None, f": it is queued{await self._describe_unserved_run(id[4:])}{_STILL_OPEN_HINT}"
                if " " in id or state != TaskState.QUEUED:
                    return None, f": it is {state}{_STILL_OPEN_HINT}"
                name = await self._store.command("HGET", self._keys.task(id), "capability")
                problem = await self._describe_unserved(name or "")
        except (MeshError, TimeoutError):
            return None, _STILL_OPEN_HINT
        return None, f": it is {state}{problem and f', and {problem}'}{_STILL_OPEN_HINT}"


def is_open(state: str) -> bool:
    """Return True if a task or run in this state has not finished."""
    return state in _OPEN


def has_ended(record: list[str]) -> bool:
    """Return True if this HGETALL reply is the record of a finished task or run."""
    return bool(record) and fields_of(record).get("state") not in _OPEN


def _has_outcome(flat: list[str]) -> bool:
    return any(state not in _OPEN and state != "missing" for state in flat[::3])


def task_not_found(id: str) -> TaskNotFound:
    """Build the error for a task that has no record."""
    return TaskNotFound(f"there is no task {id}: it was never enqueued in this mesh, or its retention has ended", id=id)


def run_not_found(id: str) -> RunNotFound:
    """Build the error for a run that has no record."""
    return RunNotFound(f"there is no run {id}: it was never started in this mesh, or its retention has ended", id=id)


def archived_result(id: str, fields: dict[str, str]) -> Any:
    """Return the result in the record ``fields`` of a finished run, or raise the run's error."""
    state = fields.get("state", "")
    answer = Answer(f"run {id}", state, fields.get("result" if state == "succeeded" else "error", ""))
    if state == "failed":
        raise _failure(answer, fields)
    return _outcome(answer)


def _failure(answer: Answer, details: dict[str, str]) -> Exception:
    """Build the error of a failed task, run, update or auction from the ``details`` in its record, or its task's."""
    text = answer.value or ""
    detail, reason, data = (details.get(name, "") for name in ("error_detail", "reason", "cause_data"))
    if answer.id.startswith("run "):
        failed = RunFailed(text, id=answer.id[4:], error_type=error_type_of(text), detail=detail)
        return with_cause(failed, details.get("cause_type") or cause_type_in(text), data)
    if answer.id.startswith("update "):
        # An answer of release 0.7 has only its text.
        cause = details.get("cause_type", "")
        run, kind = answer.id[7:].rpartition("/")[0], reason or ("" if cause else error_type_of(text))
        return with_cause(UpdateFailed(text, id=run, error_type=kind), cause, data)
    rejection = details.get("state") == TaskState.FAILED and (reason or "Reject")
    if answer.id.startswith("auction "):
        error = AuctionFailed(text, id=answer.id[8:], error_type=(rejection and reason) or error_type_of(text))
        return with_cause(error, rejection or cause_type_in(text), data)
    attempts = whole(details.get("attempt"))
    if answer.state == TaskState.FAILED:
        return with_cause(TaskFailed(text, id=answer.id, error_type=reason, attempts=attempts), rejection or "", data)
    kind = error_type_of(text) if reason in _EXCEPTION_REASONS else ""
    dead = TaskDead(text, id=answer.id, reason=reason, error_type=kind, attempts=attempts, detail=detail)
    return with_cause(dead, kind and cause_type_in(text))


def _run_outcome(answer: Answer, text: str) -> Any:
    match answer.state:
        case "succeeded":
            return codec.decode(text, what="result", limit=64 * 1024 * 1024)
        case "cancelled":
            raise RunCancelled(text or "cancelled", id=answer.id[4:])
        case _:
            raise run_not_found(answer.id.removeprefix("run "))


def _auction_outcome(answer: Answer, text: str) -> Any:
    id = answer.id.removeprefix("auction ")
    match answer.state:
        case "done":
            return codec.decode(text, what="result")
        case "cancelled":
            raise AuctionCancelled(text or "cancelled", id=id)
        case "expired":
            raise AuctionExpired(text, id=id)
        case "no_bids" | "all_refused":
            raise NoBids(text, id=id)
        case _:
            raise AuctionNotFound(
                f"there is no {answer.id}: it was never opened in this mesh, or its retention has ended", id=id
            )


def _update_outcome(answer: Answer, text: str) -> Any:
    if answer.state == "succeeded":
        return codec.decode(text, what="answer")
    run = answer.id.removeprefix("update ").rpartition("/")[0]
    raise UpdateFailed(
        f"the reply to {answer.id} is no longer retained in Redis, so the update's outcome is unknown", id=run
    )


def _outcome(answer: Answer) -> Any:
    """Return the result, or raise the error that corresponds to the state."""
    text = answer.value or ""
    if answer.id.startswith("run "):
        return _run_outcome(answer, text)
    if answer.id.startswith("auction "):
        return _auction_outcome(answer, text)
    if answer.id.startswith("update "):
        return _update_outcome(answer, text)
    if answer.state == TaskState.SUCCEEDED:
        return codec.decode(text, what="result")
    raise task_not_found(answer.id)
