"""A client's handle on a run, by its id; it works also after a restart."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from datetime import timedelta
from typing import Any, Generic, TypeVar, overload

from streammesh.declarations.declared import Given
from streammesh.errors import UpdateFailed
from streammesh.runs.engine.journal_records import update_signal
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.serialization import codec
from streammesh.tasks.queue import Tasks
from streammesh.tasks.result_stream import Chunk, Idle, Restarted
from streammesh.wire.names import check_id, check_run_id, new_id

R = TypeVar("R")


class RunHandle(Generic[R]):
    """A handle on one run; ``created`` is False when a run of that id was there already."""

    __slots__ = ("_call", "_journal", "_tasks", "created", "id")

    def __init__(
        self,
        journal: Journal,
        tasks: Tasks,
        id: str,
        created: bool,
        call: Given | None = None,
    ) -> None:
        self._journal = journal
        self._tasks = tasks
        self.id = id
        self.created = created
        self._call = call

    async def result(self, timeout: float | timedelta | None = None) -> R:
        """Wait for the end and return the result; nothing is polled. Of a run that was started by its function, it is
        what the function's annotation says. Raises RunFailed, RunCancelled, RunNotFound, ResultTimeout.
        """
        result: R = await self._tasks.results.result(f"run {self.id}", timeout)
        return result if self._call is None else self._call.built(result)

    @overload
    def stream(self, after: str = "", *, idle: None = None) -> AsyncIterator[Chunk | Restarted]: ...
    @overload
    def stream(self, after: str = "", *, idle: float | timedelta) -> AsyncIterator[Chunk | Restarted | Idle]: ...
    def stream(
        self, after: str = "", *, idle: float | timedelta | None = None
    ) -> AsyncIterator[Chunk | Restarted | Idle]:
        """The chunks that the workflow gives out by `Run.emit`, and those of its steps with ``emit_to="run"``, until
        the run has ended; as `Task.stream`. ``step`` is the path of the step, '' for the workflow itself. Raises
        RunNotFound, StreamGap.
        """
        return self._tasks.chunks.read(f"run {self.id}", after, idle)

    async def head(self) -> RunRecord:
        """The head of the run: its state and fields. Raises RunNotFound."""
        return await self._journal.head(self.id)

    async def status(self) -> Mapping[str, Any]:
        """The fields that the workflow set by `Run.set_status`, without waking it."""
        status: Mapping[str, Any] = (await self.head()).status
        return status

    async def history(self) -> list[dict[str, Any]]:
        """The journal, oldest record first."""
        return await self._journal.history(self.id)

    async def signal(self, name: str, payload: Any = None, *, id: str = "") -> str:
        """Send a signal; with an ``id`` it is accepted once, and no signal of another name with that id. Returns 'ok',
        'duplicate' or 'closed'. Raises RunNotFound, HistoryFull."""
        return await self._journal.deliver(self.id, "signal", name, payload, id)

    async def update(
        self,
        name: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        timeout: float | timedelta | None = None,
        **fields: Any,
    ) -> Any:
        """Ask the live workflow, and return the answer of the function that it declares by `Run.update`; its arguments
        are ``payload``, or the other keywords.

        The journal has it, and the same ``id`` again is the same update. Raises UpdateFailed where the function raised,
        or the run ended without an answer; ResultTimeout after ``timeout`` seconds (the update goes on);
        PayloadConflict where ``id`` is another update's; RunNotFound, HistoryFull.
        """
        # An id that the caller has made may come again.
        asked, id = id is not None, check_id(id, "update id") if id is not None else new_id()
        body = {"id": id, "given": codec.fields_of(codec.either(payload, fields))}
        if (
            await self._journal.deliver(self.id, "signal", update_signal(name), body, update=id, again=asked)
            == "closed"
        ):
            raise UpdateFailed(f"run {self.id} has ended, and takes no updates any more", id=self.id)
        return await self._tasks.results.result(f"update {self.id}/{id}", timeout)

    async def cancel(self, *, by: str = "client") -> str:
        """Ask the workflow to stop: it gets a CancelledError, and may clean up. Returns 'ok' or 'closed'."""
        return await self._journal.deliver(self.id, "cancel", by)

    async def terminate(self, *, by: str = "client") -> str:
        """End the run at once; no more of its code runs. Returns 'ok' or 'closed <state>'."""
        return await self._journal.act(self.id, "terminate", by=by)

    async def pause(self, *, by: str = "client") -> str:
        """Let no agent go on with the run until `resume`: at once, or as soon as the local steps that are at work have
        ended and are in its journal."""
        return await self._journal.act(self.id, "pause", by=by)

    async def resume(self, *, by: str = "client") -> str:
        """Go on with a paused or stuck run."""
        return await self._journal.act(self.id, "resume", by=by)

    async def fork(self, from_step: str, id: str | None = None, input: Mapping[str, Any] | None = None) -> RunHandle[R]:
        """Start a new run that takes over the steps of this one before the step at ``from_step`` (its path in the
        journal).

        Steps before it keep their results; that step and all later ones run anew, with today's code and time, and so do
        steps that were open then and brought no result. Signals and cancellations that came later are not taken over.
        With ``id`` the fork is made once; ``input`` replaces the input. This run does not change, in whatever state it
        is. `Run.id` has another value in the fork. Raises StepNotFound (it lists the paths), RunNotFound, RunConflict.
        """
        id = new_id() if id is None else check_run_id(id)
        if input is not None and self._call is not None:
            self._call.declaration.payload((), dict(codec.fields_of(input)))
        created = await self._journal.fork(self.id, from_step, id=id, input=input)
        return RunHandle(self._journal, self._tasks, id, created, self._call)

    async def skip(self, path: str, result: Any = None, *, by: str = "operator") -> str:
        """Answer the open step at ``path`` with a result, in place of the agent that works on it, whose work is
        cancelled; a timer fires.

        The journal says who did. Returns 'ok' or 'closed <state>'. Raises StepNotFound (it lists the open ones),
        RunNotFound.
        """
        return await self._journal.skip(self.id, path, result, by=by)

    def __repr__(self) -> str:
        return f"RunHandle({self.id!r})"
