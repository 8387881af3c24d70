"""The operations that a workflow may use: methods of the `Run` that is its first parameter.

    @agent.workflow("digest")
    async def digest(run: Run, folder: str) -> dict:
        paths = await run.call("list-documents", folder=folder)
        parts = await asyncio.gather(*(run.call("summarize", path=path) for path in paths))
        return {"parts": parts}

Plain asyncio is durable here: gather, wait, timeout, TaskGroup, sleep, Event, Queue, Lock and cancellation do the same
thing again after a crash. Every access to the outside world is a step: `call` and `map` run on any agent, `step` runs
here.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NoReturn, ParamSpec, TypeVar, Unpack, cast, overload

from streammesh.auctions.bid import LONGEST_ID, OPTIONS, terms_of
from streammesh.declarations.declaration_checks import check_options, check_uncalled
from streammesh.declarations.declared import Callee, auctioned_payload, given, given_many
from streammesh.declarations.generic_results import returned_by_call
from streammesh.declarations.signature import Arguments, asked_shape
from streammesh.errors import ConfigError, HistoryFull, InvalidPayload, InvalidVote, StepFailed
from streammesh.runs.ask import ask
from streammesh.runs.child_ids import LONGEST_TASK, child_id, named_child
from streammesh.runs.engine import input_digest
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.input_digest import digested
from streammesh.runs.engine.journal_records import LONGEST, with_type
from streammesh.runs.engine.lifecycle import ContinueAsNew
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.typed_journal_values import fitted
from streammesh.runs.saga import Saga, open_saga
from streammesh.runs.step_arguments.argument_copies import as_drawn
from streammesh.runs.task_call import TaskCalls
from streammesh.runs.updates import answered_by
from streammesh.runs.user_redis_writes import write
from streammesh.serialization import codec
from streammesh.serialization.value_errors import Misfit, Unbuildable
from streammesh.voting.decision import Decision
from streammesh.voting.motion import Motion, VoteOptions, Voters
from streammesh.voting.scatter_gather import Collected, Collection, collected
from streammesh.wire import option_checks
from streammesh.wire.keys import Keys
from streammesh.wire.names import check_id, check_name
from streammesh.wire.option_checks import Close, Priority
from streammesh.wire.text_checks import check_text, truncated
from streammesh.wire.times import scheduled_time

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])


#: The agents among the named ones that may bid for a capability now.
Eligible = Callable[[str, list[str] | None], Awaitable[list[str]]]


class Run:
    """One run, as its workflow sees it. ``id`` is the run's id; ``attempt`` is not shown, because no result may depend
    on it.
    """

    def __init__(
        self,
        execution: Execution,
        keys: Keys,
        eligible: Eligible | None = None,
        electorate: Callable[..., Awaitable[Mapping[str, int]]] | None = None,
        resolve: Callable[[str], Awaitable[Any]] | None = None,
        takes: Arguments | None = None,
    ) -> None:
        self._commands = execution.commands
        self._keys = keys
        self._calls = TaskCalls(keys, execution.id)
        self._eligible = eligible
        self._electorate = electorate
        self._resolve = resolve
        self._takes = takes
        self._emitted = -1
        self.id = execution.id
        self._shard = keys.shard_of(execution.id)

    # -- steps on any agent

    @overload
    async def call(self, capability: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> R: ...
    @overload
    async def call(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        deadline: float | timedelta | datetime | None = None,
        priority: Priority = "normal",
        to: str | None = None,
        headers: Mapping[str, str] | None = None,
        emit_to: Literal["run"] | None = None,
        key: str | None = None,
        cost: float | None = None,
        **fields: Any,
    ) -> Any: ...
    async def call(self, capability: Any, /, *args: Any, **fields: Any) -> Any:
        """Run a task of a capability, on whichever agent claims it, and return its result; journaled. Options as for
        `Mesh.enqueue`; ``capability`` is a name, or the declared function, as there.

        Retries and timeouts are those of the capability. ``to`` is the id or name of a live agent; finding that agent
        is a step of its own. With ``emit_to="run"`` the chunks of the task go into the stream of this run.
        Raises StepFailed when the task failed, TaskCancelled, TaskExpired; InvalidPayload, InvalidName at once.
        Cancelling the wait cancels the task, but not one that is ``unique`` or debounced: others may wait for it.
        """
        if isinstance(capability, str):
            return await self._call(capability, *args, **fields)
        call = given("capability", capability, args, fields, self._calls.checked)
        return fitted(self._commands, call.built, await self._call(call.name, call.payload, **call.options))

    async def _call(self, capability: str, /, *args: Any, **fields: Any) -> Any:
        capability, values, body, lane, to, extra, sent = self._calls.checked(capability, *args, **fields)
        commands = self._commands
        if to is not None:
            name, asked = to, commands.path(f"{capability}.to")
            commands.local(asked, "to", self._resolved, (name,), {}, False, 0)
            to = await commands.outcome(asked)
            # As in `Mesh.enqueue`: a task for a name may go on to another agent, one for an id waits.
            extra += ("to", to) if to == name else ("to", to, "chosen", "1")
        path = commands.path(capability)
        task = self._child_id(path)
        effect = None
        if commands.may_send(path):
            stream = self._keys.inbox(to, self._shard) if to else self._keys.tasks(capability, lane, self._shard)
            effect = Effect("task", path, (stream, capability, task, body, "", *extra, "correlation", self.id, *sent))
        commands.issue("call", capability, input_digest.given(body, values), effect, path)
        return await commands.outcome(path, (f"task {task}",))

    @overload
    async def map(
        self, capability: Callee[..., R], items: Iterable[Mapping[str, Any]], *, limit: int = 0
    ) -> list[R]: ...
    @overload
    async def map(self, capability: str, items: Iterable[Mapping[str, Any]], *, limit: int = 0) -> list[Any]: ...
    async def map(self, capability: Any, items: Iterable[Mapping[str, Any]], *, limit: int = 0) -> list[Any]:
        """Run a task for each payload and return their results in order; ``limit`` bounds how many are open at once (0:
        all).

        The first failure cancels all open tasks and is raised.
        """
        listed = list(as_drawn(items))
        if len(listed) > LONGEST:
            raise HistoryFull(
                f"run.map over {len(listed)} items is too long for one journal, which holds {LONGEST} steps; share "
                "them out among children (run.child) of some 1,000 items each, or do some of them and go on with the "
                "others by run.continue_as_new(…)"
            )
        # As in `Mesh.map`: with one of these two, all items would be one task.
        taken = cast(Any, TaskCalls.checked).__kwdefaults__.keys() - {"unique", "debounce"}
        name, checked, built, options = given_many(capability, listed, taken)
        if refused := next((item for item in checked if isinstance(item, InvalidPayload)), None):
            raise refused
        gate = asyncio.Semaphore(limit) if option_checks.whole(limit, "limit", error=InvalidPayload) else None

        async def one(item: Mapping[str, Any]) -> Any:
            async with gate or nullcontext():
                result = await self._call(name, item, **options)
                return result if built is None else fitted(self._commands, built, result)

        tasks = [asyncio.ensure_future(one(item)) for item in checked]
        try:
            return list(await asyncio.gather(*tasks))
        except BaseException:
            for task in tasks:
                task.cancel()
            raise

    async def auction(
        self,
        capability: str | Callee[..., Any],
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        bidders: Iterable[str] | None = None,
        window: float = 2.0,
        confirm: float = 1.0,
        score: Mapping[str, float] | None = None,
        min_score: float | None = None,
        fallback: str = "queue",
        deadline: float | None = None,
        **fields: Any,
    ) -> Any:
        """Give a task to the agent that bids best and return its result; journaled: first the agents that were asked,
        then the outcome.

        Options as for `Mesh.auction`, without functions that score. Raises NoBids, StepFailed, TaskCancelled,
        TaskExpired. Cancelling the wait cancels the auction.
        """
        if callable(score):
            raise ConfigError(
                "score= is a function: in a workflow give weights, such as {'eta': 1}; any agent must be able to decide"
            )
        callee, capability = capability, check_name(capability, "capability")
        body = auctioned_payload(callee, payload, fields, {*OPTIONS} - {"id"})
        terms = terms_of(
            capability,
            body,
            window=window,
            confirm=confirm,
            score=score,
            min_score=min_score,
            fallback=fallback,
            deadline=deadline,
        )
        commands = self._commands
        asked = commands.path(f"{capability}.bidders")
        who = list(option_checks.several(bidders, "bidders")) if bidders is not None else None
        commands.local(asked, "bidders", self._asked, (capability, who), {}, False, 3)
        found = await commands.outcome(asked)
        path = commands.path(capability)
        # Shorter than the longest id of a task: the id of the task for the work is made from it.
        id = self._child_id(path, LONGEST_ID)
        flat = [item for pair in terms.items() for item in pair]
        commands.issue(
            "auction",
            capability,
            {"bidders": found, **digested(body)},
            Effect("auction", path, (id, len(terms), *flat, *found)),
            path,
        )
        return await with_type(commands.outcome(path, (f"auction {id}",)))

    async def agents(self, capability: str | Callee[..., Any]) -> list[str]:
        """The ids of the live agents that offer a capability, sorted; journaled: a replay returns the same ids."""
        path = self._commands.path(f"{check_name(capability, 'capability')}.agents")
        self._commands.local(path, "agents", self._asked, (capability, None), {}, False, 3)
        return list(await self._commands.outcome(path))

    async def _resolved(self, to: str) -> str:
        if self._resolve is None:
            raise ConfigError("this run is not executed by an agent: nobody can be found by name")
        return str((await self._resolve(to)).id)

    async def _asked(self, capability: object, bidders: list[str] | None) -> list[str]:
        if self._eligible is None:
            raise ConfigError("this run is not executed by an agent: nobody can be asked for bids")
        return await self._eligible(check_name(capability, "capability"), bidders)

    # -- steps here

    @overload
    async def step(self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    async def step(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    async def step(
        self, function: Callable[..., Any], /, *args: Any, at_most_once: bool, retries: int = 0, **kwargs: Any
    ) -> Any: ...
    @overload
    async def step(self, function: Callable[..., Any], /, *args: Any, retries: int, **kwargs: Any) -> Any: ...
    async def step(self, function: Any = None, /, *args: Any, **kwargs: Any) -> Any:
        """Run ``function(*args, **kwargs)`` in this process, outside the workflow's loop, and journal its result as
        JSON.

        The result is built from that JSON by the function's own annotation (``-> Order``), live as in a replay; without
        one it is plain JSON. An ``async def`` runs on the agent's loop, a ``def`` in a thread. The result is recorded
        after the function has returned: after a crash in the middle it runs again, or raises StepInDoubt with
        ``at_most_once``. Raises StepFailed when the function raises.
        """
        if function is None:
            function = kwargs.pop("function", None)  # The first release accepted it by keyword.
        check_uncalled("run.step", function)
        at_most_once, retries = False, 0
        if kwargs:
            check_options("run.step", function, args, kwargs.keys() & {"at_most_once", "retries"})
            at_most_once = option_checks.switch(kwargs.pop("at_most_once", False), "at_most_once")
            retries = option_checks.whole(kwargs.pop("retries", 0), "retries")
        name = truncated(str(getattr(function, "__name__", "step")), 64)
        try:
            shape = returned_by_call(function, args, kwargs)
        except Unbuildable as error:
            raise ConfigError(
                f"the step {name!r} cannot give back what its annotation says, in a replay its result comes from JSON: "
                f"{error}. Annotate what it returns with something that JSON can stand for, or with Any"
            ) from None
        commands = self._commands
        path = commands.path(name)
        commands.local(path, name, function, args, kwargs, at_most_once, retries, shape)
        result = await commands.outcome(path)

        def refused(misfit: Misfit) -> StepFailed:
            said = f"what the step {name!r} returned is not what its annotation says: {misfit}"
            return StepFailed(said, path=path)

        return result if shape is None else fitted(commands, shape.build, result, refused)

    # -- time, random numbers, waiting

    async def sleep(self, seconds: float | timedelta) -> None:
        """Sleep, for a second or a year (seconds, or a timedelta); nothing is held in memory meanwhile."""
        self._commands.check_inside()
        await asyncio.sleep(option_checks.seconds_left(seconds, "seconds", error=InvalidPayload))

    async def sleep_until(self, when: datetime) -> None:
        """Sleep until a point in time (with a time zone)."""
        self._commands.check_inside()
        if getattr(when, "tzinfo", None) is None:
            raise InvalidPayload(
                f"{when!r} is not usable: expected a datetime with a time zone, such as datetime.now(UTC) or "
                ".astimezone() of another one"
            )
        loop = self._commands.loop
        left = option_checks.seconds(max(0.0, when.timestamp() - loop.now), "seconds", error=InvalidPayload)
        await (loop.sleep_until(when.timestamp()) if left else asyncio.sleep(0))

    @property
    def scheduled_at(self) -> datetime | None:
        """When its schedule wanted it to start (UTC), however late that was; None without one. The same in a fork."""
        return scheduled_time(self._commands.cursor.start.seed)

    def now(self) -> datetime:
        """The time of the last event of the run: the same in every replay."""
        self._commands.check_inside()
        return datetime.fromtimestamp(self._commands.loop.now, UTC)

    def random(self) -> random.Random:
        """A random generator for this place in the code, seeded by the run: the same in every replay."""
        return random.Random(self._chance("random"))

    def uuid(self) -> uuid.UUID:
        """An id that is the same in every replay."""
        return uuid.uuid5(uuid.NAMESPACE_URL, f"streammesh:{self._chance('uuid')}")

    @overload
    async def signal(self, name: str, timeout: float | timedelta | None = None) -> Any: ...
    @overload
    async def signal(self, name: str, timeout: float | timedelta | None = None, *, as_type: type[R]) -> R: ...
    @overload
    async def signal(self, name: str, timeout: float | timedelta | None = None, *, as_type: Any) -> Any: ...
    async def signal(self, name: str, timeout: float | timedelta | None = None, *, as_type: Any = None) -> Any:
        """The next signal of that name: its payload. Signals wait for their reader, in order; TimeoutError after
        ``timeout`` s.

        With ``as_type`` the payload is built as that annotation says (a dataclass, ``list[UUID]``). A signal that does
        not fit is left out, and the agent's log says so: a slip of the pen ends no run.
        """
        commands = self._commands
        name = check_text(name, "the name of a signal")
        if timeout is not None:
            timeout = option_checks.seconds_left(timeout, "timeout", error=InvalidPayload)
        shape = asked_shape(as_type, f"the payload of signal {name!r}") if as_type is not None else None
        async with asyncio.timeout(timeout) if timeout is not None else nullcontext():
            while True:
                commands.check_inside()
                payload = await commands.signals.next(name)
                commands.loop.scope.next_path(name[:64], "signal/")
                try:
                    return payload if shape is None else fitted(commands, shape.build, payload, InvalidPayload)
                except InvalidPayload as error:
                    if not commands.cursor.start.typed:
                        # An agent of before may have raised it, and the code gone on from there.
                        raise
                    told = f"a signal {name!r} is left out, its payload does not fit: {error}"
                    commands.loop.call_exception_handler({"message": told})

    async def ask(
        self,
        question: str,
        *,
        options: Sequence[str] | None = None,
        schema: Any = None,
        to: str = "",
        timeout: float | timedelta | None = None,
    ) -> Any:
        """Ask people, and return the first valid answer; journaled, with who gave it. TimeoutError after ``timeout`` s.

        The answer is one of ``options``, or a value that is built as ``schema`` says (a dataclass, a pydantic model,
        ``bool``), or any JSON without both. ``to`` says who is meant, in a word of yours, such as a team: people find
        their questions by it (`Mesh.inbox`, ``streammesh inbox``), and anybody may answer.
        """
        return await ask(self._commands, question, options, schema, to, timeout)

    def update(self, name: str) -> Callable[[F], F]:
        """Declare who answers updates of that name (`RunHandle.update`): ``@run.update("add")`` over a function of the
        workflow, async or not, whose parameters are their fields.

        They are answered one after the other, in their order, while the workflow waits for anything. An error of the
        function is the answer, and the run goes on. Raises ConfigError.
        """
        return answered_by(self._commands, name)

    # -- many agents at once

    async def vote(
        self, question: str, options: Sequence[str], *, voters: Voters = None, **rules: Unpack[VoteOptions]
    ) -> Decision:
        """Put a motion to the vote and wait for the decision, as `Mesh.vote`; journaled, and cancelled when the run is
        cancelled.

        Finding the voters is a step of its own (StepFailed when there is nobody); the vote itself survives this agent
        and every other.
        """
        motion = Motion.make(question, options, **rules)
        path = self._commands.path("vote")
        electorate = await self._poll(voters, topic=motion.topic)
        fields = motion.fields(self._child_id(path), electorate, weighted=isinstance(voters, Mapping))
        return Decision.of(await self._put("vote", motion.topic, path, fields, [question, *options]), motion.options)

    async def collect(
        self,
        type: str,
        payload: Any = None,
        *,
        to: Voters = None,
        expected: int | None = None,
        at_least: int = 1,
        timeout: float = 30.0,
        stall: float | None = None,
    ) -> Collected:
        """Ask many agents and gather their answers, as `Mesh.collect`; journaled. Raises TooFewAnswers, StepFailed
        (nobody to ask).
        """
        gathering = Collection.make(type, payload, expected=expected, at_least=at_least, timeout=timeout, stall=stall)
        path = self._commands.path("collect")
        fields = gathering.fields(await self._poll(to, type=gathering.type))
        return collected(await self._put("collect", gathering.type, path, fields, payload), at_least)

    async def _poll(self, voters: Voters, **about: str) -> Mapping[str, int]:
        if voters is not None and not isinstance(voters, str):
            option_checks.several(voters, "to" if "type" in about else "voters", error=InvalidVote)

        async def electorate() -> Mapping[str, int]:
            # Nobody is asked in a replay, which has the answer.
            if self._electorate is None:
                raise ConfigError("this run is not executed by an agent: there is nobody to ask")
            return await self._electorate(voters, **about)

        return dict(await self.step(electorate))

    async def _put(self, what: str, name: str, path: str, fields: Mapping[str, Any], about: Any) -> Any:
        id = self._child_id(path)
        line = {"source": f"run-{self.id}"[:128], "correlation": self.id, "causation": self.id}
        flat = [item for pair in {**fields, **line}.items() for item in pair]
        self._commands.issue(what, name, digested(about), Effect("vote", path, (id, *flat)), path)
        return await self._commands.outcome(path, (f"vote {id}",))

    # -- other runs

    @overload
    async def child(self, workflow: Callee[P, R], /, *args: P.args, **input: P.kwargs) -> R: ...
    @overload
    async def child(
        self,
        workflow: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        version: int = 1,
        wait: bool = True,
        close: Close | None = None,
        **input: Any,
    ) -> Any: ...
    async def child(self, workflow: Any, /, *args: Any, **input: Any) -> Any:
        """Start a child run; wait for its result, or return its id with ``wait=False``. ``workflow`` is a name, or the
        declared function.

        ``close`` says what happens to it when this run ends first: cancel, terminate or abandon; one that is waited for
        is cancelled unless it says otherwise, another one goes on. A child that is not waited for stays with the run
        when that continues as new; one that is waited for ends. With ``id`` the child is ``<this run>:<id>``, in all
        lives of this run: the same id with another input is refused; where nobody waits for the child, the agent's log
        and `run explain` say so. Raises StepFailed.
        """
        if isinstance(workflow, str):
            return await self._child(workflow, *args, **input)
        call = given("workflow", workflow, args, input, self._child)
        result = await self._child(call.name, call.payload, version=call.version, **call.options)
        return fitted(self._commands, call.built, result)

    async def _child(
        self,
        workflow: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        version: int = 1,
        wait: bool = True,
        close: Close | None = None,
        **input: Any,
    ) -> Any:
        fields = codec.either(payload, input)
        wait = option_checks.switch(wait, "wait")
        if close is None:
            close = "cancel" if wait else "abandon"
        ending = option_checks.one_of(close, "close", ("cancel", "terminate", "abandon"), error=InvalidPayload)
        version = option_checks.whole(version, "version", least=1)
        workflow = check_name(workflow, "workflow")
        commands = self._commands
        path = commands.path(workflow)
        child = named_child(self.id, id, self._commands.cursor.start.life) if id is not None else self._child_id(path)
        # With an id, equal inputs are equal bytes, in whatever order their fields came.
        digest = codec.digest(codec.encode(fields, sort=True)) if id else ""
        commands.issue(
            "child",
            workflow,
            {"run": child, **input_digest.given_to_child(fields)},
            Effect(
                "child",
                path,
                (child, workflow, version, codec.encode(fields), ending, "" if wait else "detached", digest),
            ),
            path,
        )
        if not wait:
            return commands.child(path, child)
        return await with_type(commands.outcome(path, (f"child {child} {ending}",)))

    def continue_as_new(self, **input: Any) -> NoReturn:
        """End this execution and go on with a new input and an empty journal, under the same id.

        Signals that were not read before this call come along, and a cancellation that came too late for this
        execution; and children that nobody waits for. All other open commands are cancelled.
        """
        self._commands.check_inside()
        # Refused here, where the workflow can see it, rather than when it has ended.
        if self._takes is not None:
            self._takes.check_classes(input, self._commands.cursor.start.workflow)
        fields: dict[str, Any] = codec.decode(codec.encode(input, what="input"), what="input")
        if not self._commands.loop.scope.path and self._commands.mark("keeps-signals"):
            self._commands.signals.keep(self._commands.loop.next_number())
        self._commands.lifecycle.continued_at = self._commands.lifecycle.where()
        raise ContinueAsNew(fields)

    def key(self, name: str) -> str:
        """The key ``name`` of your own that lives with the run, for `redis`: of all runs of its shard (of all, where
        there is one).
        """
        return self._keys.user(check_id(name, "name of a key"), self._shard)

    async def redis(self, *writes: Sequence[Any]) -> list[Any]:
        """Apply writes such as ``("INCRBY", run.key("stock"), -1)`` in the script that commits them: exactly once.

        Returns their replies, journaled. Raises StepFailed when one is refused: nothing is written where a key has
        another type than the command wants; otherwise those before it in the list are done. Nothing takes them back: a
        cancellation meanwhile is raised where the task waits next.
        """
        return await write(self._commands, self._keys.user("", self._shard), writes)

    # -- the rest

    def patched(self, id: str) -> bool:
        """True where the code may take its new branch: in runs that had not yet reached this place when the code was
        changed. A run gets the same answer for an ``id`` each time.
        """
        commands = self._commands
        return commands.mark(check_id(id, "patch id"), passed=commands.cursor.passed)

    def set_status(self, **fields: Any) -> None:
        """Set fields that anybody can read without waking the run."""
        self._commands.check_inside()
        self._commands.effect("status", "status", (self._commands.status.set(fields),))

    def emit(self, chunk: Any) -> None:
        """Give out a chunk in the stream of this run (`RunHandle.stream`), once, however often the run is replayed."""
        commands = self._commands
        commands.check_inside()
        body = codec.encode(chunk, what="chunk", limit=codec.CHUNK_BYTES)
        # Numbered anew after each event: code that has changed gives out neither less nor more of what comes then.
        self._emitted = max(self._emitted + 1, commands.cursor.consumed << 20)
        commands.effect(
            "emit", "emit", (f"{commands.cursor.start.life}.{commands.cursor.start.generation}+", self._emitted, body)
        )

    def saga(self, *, stuck: bool = False) -> AbstractAsyncContextManager[Saga]:
        """``async with run.saga() as saga``: if an exception leaves the block, the undos that `Saga.undo` has stored
        run in reverse.

        They begin when the tasks that the block has called and cancelled have ended, and nothing interrupts them: a
        cancellation waits until they are over. Where an undo fails the others run all the same, and the block raises a
        group: the first cause, then the errors of the undos; a cancellation is raised as itself, and has them as its
        ``__cause__``. With ``stuck=True`` the run is stuck at an undo that fails, until an operator has repaired it by
        hand, and says so: ``run skip``, then ``run resume``. `continue_as_new` is no failure, and undoes nothing of the
        block that it leaves. A run ends when its sagas have ended: those that are
        open in other tasks when the workflow returns or raises are cancelled, as `asyncio.run` does it, and undone.
        """
        stuck = option_checks.switch(stuck, "stuck")
        return open_saga(self._commands, self.call, self._calls.checked, self.step, stuck=stuck)

    def _chance(self, name: str) -> str:
        return child_id(
            self._commands.cursor.start.seed, self._commands.path(name), "", self._commands.cursor.start.generation
        )

    def _child_id(self, path: str, longest: int = LONGEST_TASK) -> str:
        return child_id(
            self.id, path, self._commands.cursor.start.life, self._commands.cursor.start.generation, longest
        )
