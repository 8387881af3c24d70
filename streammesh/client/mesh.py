"""The client: one connection to a mesh, with all its services. It only joins them: every decision is made in a service.

async with Mesh.connect("redis://localhost:6379") as mesh:
    task = await mesh.enqueue("summarize", text="…", id="doc-17")
    print(await task.result(timeout=30))
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, Unpack, overload

from streammesh.client import many_tasks
from streammesh.client.many_tasks import ManyOptions, MapOptions, Payloads
from streammesh.client.services import Services
from streammesh.declarations import declared
from streammesh.declarations.declared import (
    Callee,
    Given,
    RemoteFunction,
    given,
    given_many,
    name_of,
    options_or_fields,
)
from streammesh.deprecated import renamed_argument
from streammesh.errors import InvalidPayload, MeshError, PayloadConflict
from streammesh.inspection.list_filters import states_of
from streammesh.runs.handle import RunHandle
from streammesh.runs.record import RunRecord, RunState
from streammesh.runs.step_arguments.argument_copies import as_drawn
from streammesh.runtime.callers_thread import draw
from streammesh.serialization import codec
from streammesh.tasks.chosen_agent import Chosen
from streammesh.tasks.handle import Task
from streammesh.tasks.queue import options_among, unconfirmed
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.wire.deduplication import Debounce, Unique
from streammesh.wire.limit_options import TaskKey
from streammesh.wire.names import check_id, check_name, known_id, new_id
from streammesh.wire.option_checks import OnConflict, Priority, addressee, header_fields, seconds, whole
from streammesh.wire.times import moment, when

if TYPE_CHECKING:
    from streammesh.auctions.auctions import Auction
    from streammesh.messaging.topics import Subscription
    from streammesh.registry.agent_info import AgentInfo
    from streammesh.registry.membership_events import Membership
    from streammesh.scheduling.schedules import Schedule, ScheduleTerms
    from streammesh.voting.decision import Decision
    from streammesh.voting.motion import VoteOptions, Voters
    from streammesh.voting.scatter_gather import Collected, CollectOptions


P = ParamSpec("P")
R = TypeVar("R")


class Mesh(Services):
    """A client of one mesh. Make it with `connect`, use it as ``async with``.

    Services with more operations than the methods below:
    ``queue timers dead inbox registry roster messages status votes runlist schedules limits``.
    """

    # -- tasks

    @overload
    async def enqueue(self, capability: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> Task[R]: ...
    @overload
    async def enqueue(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        deadline: float | timedelta | datetime | None = None,
        priority: Priority = "normal",
        to: str | None = None,
        headers: Mapping[str, str] | None = None,
        key: TaskKey | None = None,
        cost: float | None = None,
        unique: str | Unique | None = None,
        debounce: float | timedelta | Debounce | None = None,
        strategy: str = "pull",
        affinity: str | None = None,
        **fields: Any,
    ) -> Task[Any]: ...
    async def enqueue(self, capability: Any, /, *args: Any, **fields: Any) -> Task[Any]:
        """Enqueue one task; its payload is ``payload``, or the other keyword arguments.

        ``capability`` is a name, or the declared function: then all arguments are those of the function, options come
        by its `with_options`, and type checkers see them.

        ``id`` is the idempotency key: the same id again is the same task (with another payload: PayloadConflict).
        ``delay`` (seconds) or ``at`` delay it, ``deadline`` (seconds from now, or a datetime) lets it expire,
        ``priority`` is high, normal or low, ``to`` the id or name of one agent, ``headers`` travel to the handler.
        Any agent with a free slot claims it from the queue, unless ``strategy`` or ``affinity`` chooses one agent, as
        in `request`; then NoCapableAgent is raised when no agent can be chosen. A task for an id waits for that very
        agent; one for a name, or chosen by a strategy, goes on to another agent with a free slot when its own has none
        (see `streammesh.agent.tasks.task_handover`). ``key`` says for whom or what it is, and ``cost`` how many
        tokens it takes, where its capability has limits (`Agent.limit`). With ``unique`` (a key, or `Unique`) there is
        one such task at a time, and with ``debounce`` (seconds, or `Debounce`) one for many calls in a row; the handle
        is that of the task that is there, and ``created`` is False. ``durability`` as in `connect`, for this call:
        Unconfirmed is raised, with the task, where it cannot be confirmed.
        Called in a handler, the task inherits the correlation id. Atomic; safe to repeat with the same ``id``.
        """
        if isinstance(capability, str):
            return await self._enqueue(capability, *args, **fields)
        call = given("capability", capability, args, fields, self._enqueue, self.queue.enqueue)
        return (await self._enqueue(call.name, call.payload, **call.options))._built_by(call.built)

    async def _enqueue(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        strategy: str = "pull",
        affinity: str | None = None,
        **fields: Any,
    ) -> Task[Any]:
        options = options_among(fields)
        with options_or_fields(options, payload):
            options["to"] = await self._chosen(capability, options.get("to"), strategy, affinity)
            return await self.queue.enqueue(capability, codec.either(payload, fields), **options)

    async def _chosen(self, capability: str, to: str | None, strategy: str, affinity: str | None) -> str | None:
        """The agent that a task is for; None for any."""
        if to is None and affinity is None and strategy == "pull":
            return None
        return await (self._addressee(to) if to is not None else self.asking.for_task(capability, strategy, affinity))

    @overload
    async def enqueue_many(
        self, capability: Callee[..., R], payloads: Payloads, /, **options: Unpack[ManyOptions]
    ) -> list[Task[R] | PayloadConflict]: ...
    @overload
    async def enqueue_many(
        self, capability: str, payloads: Payloads, /, **options: Unpack[ManyOptions]
    ) -> list[Task[Any] | PayloadConflict]: ...
    async def enqueue_many(
        self, capability: Any, payloads: Iterable[Mapping[str, Any]], /, **options: Any
    ) -> list[Task[Any] | PayloadConflict]:
        """Enqueue many tasks, 1,000 in a round trip; a Task or a PayloadConflict for each, in order.

        Options as for `enqueue`, and ``ids``: an id for each payload. A bad payload or id fails alone: its error is
        raised when all others are enqueued, and its ``refused`` has the number and the error of each bad one.
        """
        name, payloads, built, own = given_many(capability, payloads, ManyOptions.__annotations__)
        options = await self._addressed(own | options)
        made = many_tasks.all_sent(await self.queue.enqueue_many(name, payloads, **options))
        return made if built is None else [one._built_by(built) if isinstance(one, Task) else one for one in made]

    async def _addressed(self, options: dict[str, Any]) -> dict[str, Any]:
        return options if options.get("to") is None else options | {"to": await self._addressee(options["to"])}

    async def _addressee(self, to: str) -> str:
        """The id of the live agent with the id or name ``to``, as `enqueue` takes it. Raises UnknownAgent."""
        id = (await self.registry.resolve(addressee(to))).id
        return id if id == to else Chosen(id)

    @overload
    async def call(self, capability: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> R: ...
    @overload
    async def call(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        timeout: float | timedelta | None = None,
        **options: Any,
    ) -> Any: ...
    async def call(self, capability: Any, /, *args: Any, **fields: Any) -> Any:
        """Enqueue a task and wait for its result: for ``timeout`` seconds. Else as `enqueue` and `Task.result`."""
        if isinstance(capability, str):
            return await self._call(capability, *args, **fields)
        call = given("capability", capability, args, fields, self._call, self.queue.enqueue)
        return call.built(await self._call(call.name, call.payload, **call.options))

    async def _call(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        timeout: float | timedelta | None = None,
        strategy: str = "pull",
        affinity: str | None = None,
        **fields: Any,
    ) -> Any:
        options = {"timeout": timeout, **options_among(fields)}
        with options_or_fields(options, payload):
            options["to"] = await self._chosen(capability, options.get("to"), strategy, affinity)
            return await self.queue.call(capability, codec.either(payload, fields), **options)

    @overload
    def map(
        self, capability: Callee[..., R], payloads: Payloads, /, **options: Unpack[MapOptions]
    ) -> AsyncIterator[R]: ...
    @overload
    def map(
        self, capability: Callee[..., R], payloads: Payloads, /, *, raising: bool, **options: Unpack[MapOptions]
    ) -> AsyncIterator[R | MeshError]: ...
    @overload
    def map(
        self, capability: str, payloads: Payloads, /, *, raising: bool = True, **options: Unpack[MapOptions]
    ) -> AsyncIterator[Any]: ...
    async def map(
        self,
        capability: Any,
        payloads: Iterable[Mapping[str, Any]],
        /,
        *,
        limit: int = 1000,
        ordered: bool = True,
        raising: bool = True,
        ids: Iterable[str] | None = None,
        **options: Any,
    ) -> AsyncIterator[Any]:
        """Run ``payloads`` with at most ``limit`` unfinished at once; yield results in order, or as they complete.

        A failed task or bad payload raises its error in its turn, or is yielded as that with ``raising=False``. The
        other options are those of `enqueue_many`.
        """
        whole(limit, "limit", least=1, error=InvalidPayload)
        name, payloads, built, own = given_many(capability, payloads, MapOptions.__annotations__)
        options, payloads = await self._addressed(own | options), as_drawn(payloads)
        async for _, result in self.queue.map(name, payloads, limit=limit, ordered=ordered, ids=ids, **options):
            result = many_tasks.built_or_error(built, result)
            if raising and isinstance(result, MeshError):
                raise result
            yield result

    @overload
    async def results(
        self, tasks: Iterable[Task[R] | RunHandle[R] | MeshError], *, timeout: float | timedelta | None = None
    ) -> list[R]: ...
    @overload
    async def results(
        self,
        tasks: Iterable[Task[R] | RunHandle[R] | MeshError],
        *,
        timeout: float | timedelta | None = None,
        raising: bool,
    ) -> list[R | MeshError]: ...
    async def results(
        self, tasks: Iterable[Any], *, timeout: float | timedelta | None = None, raising: bool = True
    ) -> list[Any]:
        """The results of many tasks and runs, in their order, in one wait of ``timeout`` seconds at most.

        The error of the first one that has failed is raised; with ``raising=False`` errors stand in the list,
        also those that `enqueue_many` and `start_many` gave.
        """
        return await many_tasks.results_of(tasks, timeout, raising=raising)

    def task(self, id: str) -> Task[Any]:
        """A handle on a task by its id, also after a restart."""
        return Task(self.queue, known_id(id, "task id"), created=False)

    async def tasks(
        self,
        state: str | Collection[str] | None = None,
        capability: str | Callee[..., Any] | None = None,
        header: Mapping[str, str] | None = None,
        since: datetime | None = None,
        limit: int = 50,
    ) -> list[TaskRecord]:
        """Records of up to ``limit`` tasks, newest first, without payloads and results. Ended ones are found among the
        last of each capability and state, those with a ``header`` by a bounded scan of the records that are kept.

        ``state`` is one state or several, or ``open`` for all that have not ended; ``header`` are headers that they all
        have, such as {"user": "ada"}; ``since`` (with a time zone) leaves out tasks that were enqueued before.
        """
        name = name_of("capability", capability) if capability is not None else None
        listed = await self.tasklist.tasks(states_of(state, TaskState), name, limit, headers=header, since=since)
        return list(listed.records)

    # -- runs

    @overload
    async def start(self, workflow: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> RunHandle[R]: ...
    @overload
    async def start(
        self,
        workflow: str,
        input: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        version: int = 1,
        on_conflict: OnConflict = "attach",
        signals: Iterable[tuple[str, Any]] = (),
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        deadline: float | timedelta | datetime | None = None,
        headers: Mapping[str, str] | None = None,
        retention: float | timedelta | None = None,
        durability: str | None = None,
        **fields: Any,
    ) -> RunHandle[Any]: ...
    async def start(self, workflow: Any, /, *args: Any, **fields: Any) -> RunHandle[Any]:
        """Start a run of a workflow; its input is ``input``, or the other keyword arguments.

        ``workflow`` is a name, or the declared function: then all arguments are those of the function, options come by
        its `with_options`, and type checkers see them.

        If a run with this ``id`` exists already, the handle is on that run, provided that it has this workflow, version
        and input: else PayloadConflict is raised. With ``on_conflict="fail"`` an existing run is a RunConflict in any
        case, with "replace" it is ended (not an open one of another workflow) and started anew, with "again" started
        anew only if it has ended: so there is one run at a time. ``signals`` are (name, payload) that wait for the run
        from its start; a run that exists gets them too, once for each call. ``delay`` (seconds) or ``at`` let it begin
        later; at its ``deadline`` (seconds from now, or a datetime) it is cancelled; ``headers`` are texts by which
        `runs` finds it again; ``retention`` is seconds that it is kept after its end. Atomic.
        """
        if isinstance(workflow, str):
            return await self._start(None, workflow, *args, **fields)
        call = given("workflow", workflow, args, fields, self._start)
        return await self._start(call, call.name, call.payload, version=call.version, **call.options)

    async def _start(
        self,
        call: Given | None,
        workflow: str,
        input: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        version: int = 1,
        on_conflict: OnConflict = "attach",
        signals: Iterable[tuple[str, Any]] = (),
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        deadline: float | timedelta | datetime | None = None,
        headers: Mapping[str, str] | None = None,
        retention: float | timedelta | None = None,
        durability: str | None = None,
        **fields: Any,
    ) -> RunHandle[Any]:
        options = {"id": id, "delay": delay, "at": at, "deadline": deadline, "headers": headers, "retention": retention}
        with options_or_fields(options, input):
            pairs = header_fields(headers) | ({"begins": begins} if (begins := when(delay, at)) else {})
            if deadline is not None:
                pairs["deadline"] = moment(deadline, "deadline")
            if retention is not None:
                pairs["retention"] = str(int(seconds(retention, "retention") * 1000))
            id = check_id(id, "run id") if id is not None else new_id()
            created, confirmed = await self.journal.start(
                workflow,
                codec.either(input, fields),
                id=id,
                version=version,
                on_conflict=on_conflict,
                signals=signals,
                named=options["id"] is not None,
                pairs=pairs,
                durability=durability,
            )
        handle = RunHandle[Any](self.journal, self.queue, id, created, call)
        if not confirmed:
            raise unconfirmed(handle, f"run {id}")
        return handle

    async def start_many(
        self,
        workflow: Any,
        inputs: Iterable[Mapping[str, Any]],
        /,
        *,
        ids: Iterable[str] | None = None,
        version: int = 1,
    ) -> list[RunHandle[Any] | MeshError]:
        """Start many runs, hundreds in a round trip: a handle for each input, in order, or the error of that one.

        Raises InvalidPayload, and starts nothing, where there is not one id for each input.
        """

        async def start(input: Mapping[str, Any], id: str | None) -> RunHandle[Any]:
            if isinstance(workflow, str):
                return await self._start(None, workflow, codec.fields_of(input), version=version, id=id)
            call = given("workflow", workflow, (), dict(codec.fields_of(input)))
            return await self._start(call, call.name, call.payload, version=call.version, id=id)

        return await many_tasks.made_or_refused(
            start(input, id) for input, id in await draw(lambda: many_tasks.with_ids(inputs, ids))
        )

    def run(self, id: str) -> RunHandle[Any]:
        """A handle on a run by its id, also after a restart."""
        return RunHandle(self.journal, self.queue, known_id(id, "run id"), created=False)

    async def runs(
        self,
        state: str | Collection[str] | None = None,
        workflow: str | Callee[..., Any] | None = None,
        since: datetime | None = None,
        limit: int = 50,
        header: Mapping[str, str] | None = None,
        *,
        status: str | Collection[str] | None = None,
    ) -> list[RunRecord]:
        """Heads of up to ``limit`` runs, newest first, without results. Parked and ended ones are found among the last
        of each workflow; 1,000 runs are looked at in each shard.

        ``state`` is one state or several, or ``open`` for all that have not ended; ``workflow`` a name, or ``name@2``
        for one version; ``since`` (with a time zone) leaves out runs that were started before; ``header`` are headers
        that they all have, such as {"customer": "ada"}. ``status`` is a deprecated name for ``state``.
        """
        state = renamed_argument("status", status, "state", state)
        name = workflow if workflow is None or isinstance(workflow, str) else name_of("workflow", workflow)
        listed = await self.runlist.runs(states_of(state, RunState), name, limit, since, headers=header)
        return await self.runlist.with_status(listed.runs)

    # -- schedules

    async def schedule(self, name: str, **terms: Unpack[ScheduleTerms]) -> Schedule:
        """Start a workflow, or enqueue a task, at set times; each occurrence once, however many agents there are.

        ``cron`` is in the time zone ``tz`` (UTC); ``every`` is in seconds, counted from ``start`` or from now.
        ``input`` is the input of each occurrence. ``overlap`` says what happens while the previous one has not ended:
        skip, allow, or replace (the old one is ended). ``missed`` is for occurrences that nobody could start within a
        minute, or before the next one came: latest (the last of them), skip, or all (the last 100 of them). ``jitter``:
        each starts up to so many seconds later, by the same delay on every agent. The id of each started run or task is
        `<name>~20261122T070000Z`. ``key``, ``cost``, ``unique`` and ``debounce`` are for tasks, as in `enqueue`.

        The same name again changes the schedule: ``verdict`` of the handle is created, changed or unchanged. Atomic;
        safe to repeat. Raises InvalidSchedule.
        """
        self.schedules.check_terms(terms)
        return await self.schedules.put(name, **terms)

    # -- auctions

    async def auction(
        self, capability: str | RemoteFunction[..., Any], payload: Mapping[str, Any] | None = None, /, **options: Any
    ) -> Auction:
        """Give a task of the capability to the agent that bids best; its payload is ``payload``, or the other keywords.

        Options (bidders, window, confirm, score, min_score, fallback, id, deadline) and errors as in `Auctions.open`.
        """
        known = {name: options.pop(name) for name in self.auctions.options if name in options}
        fields = declared.auctioned_payload(capability, payload, options, known)
        return await self.auctions.open(check_name(capability, "capability"), fields, **known)

    # -- messages

    async def send(self, to: str, type: str, payload: Any = None) -> str:
        """Send a message to one agent (id or name); returns its id. Raises UnknownAgent, and the error of a flow limit
        that it reached."""
        return await self.messages.send((await self.registry.resolve(addressee(to))).id, type, payload)

    async def broadcast(self, type: str, payload: Any = None) -> str:
        """Send a message to every live agent but the sender; returns its id. Raises the error of a flow limit that it
        reached."""
        return await self.messages.broadcast(type, payload)

    async def publish(
        self, topic: str, payload: Any = None, *, require_subscriber: bool = False, id: str | None = None
    ) -> str:
        """Publish a message on a topic; returns its id. It is durable when the call returns, with or without
        subscribers; about 10,000 are kept.

        ``id`` is an idempotency key: the same one on this topic within a minute is no second message. With
        ``require_subscriber`` it raises NoCapableAgent where there is neither a group nor a live subscriber. Raises the
        error of a flow limit that it reached.
        """
        id = check_id(id, "message id") if id is not None else ""
        return await self.topics.publish(topic, payload, require_subscriber=require_subscriber, id=id)

    def subscribe(
        self, topic: str, group: str | None = None, start: str = "tail", *, lease: float = 10.0, prefetch: int = 1
    ) -> Subscription:
        """Messages of a topic: ``async with mesh.subscribe("news") as messages: async for message in messages: …``.

        Without ``group`` every message, by a cursor that begins at ``start``: tail, head (the oldest one kept), or
        after an entry (`Subscription.cursor`). With one, each message goes to one member at least once: it is
        acknowledged when the loop goes on to the next, or by ``await message.done()``. If its member did not renew it
        for ``lease`` seconds (the same for all members), or left the loop by an error, it goes to another member; after
        three such failures it is a dead letter of `inbox`. ``start`` is for a new group. ``prefetch``: messages claimed
        at once. Iterating raises BroadcastGap where messages were dropped unread. Raises ConfigError, InvalidName.
        """
        return self.topics.subscribe(topic, group, start, lease=lease, prefetch=prefetch, mesh=self)

    async def request(
        self,
        type: str,
        payload: Any = None,
        *,
        to: str | None = None,
        timeout: float | timedelta = 30.0,
        strategy: str = "two-choices",
        affinity: str | None = None,
        retries: int = 1,
        idempotent: bool = False,
        capability: str | Callee[..., Any] | None = None,
        version: int | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """Ask one agent (``to``, else one that understands ``type``) and return its answer; errors as in
        `Messages.request`.

        Without ``to`` it is chosen by ``strategy``: two-choices, round-robin, least-loaded (read anew for it), or by
        ``affinity``: the same agent for the same key. If the agent surely did nothing (gone, Refused, NotUnderstood),
        up to ``retries`` others are asked; also if it died, where the request is ``idempotent``. With ``capability``
        only agents are asked that offer it, in that ``version`` and with that ``metadata``. Raises NoCapableAgent.
        """
        if to is not None:
            to = (await self.registry.resolve(addressee(to))).id
            return await self.edges.watch(to, self.messages.request(to, type, payload, timeout))
        return await self.asking.request(
            type,
            payload,
            timeout,
            strategy=strategy,
            affinity=affinity,
            retries=retries,
            idempotent=idempotent,
            capability=capability,
            version=version,
            metadata=metadata,
        )

    # -- many agents at once

    async def vote(
        self,
        question: str,
        options: Sequence[str],
        *,
        voters: Voters = None,
        id: str | None = None,
        **rules: Unpack[VoteOptions],
    ) -> Decision:
        """Put a question to the vote and return its one decision: within the deadline, even if voters or the opener
        die.

        ``voters``: None (all who declare the ``topic``), a capability, a list of agents, or {agent: whole weight};
        fixed at the opening. ``method``: plurality, majority (default), weighted, supermajority (``threshold``, 2/3),
        unanimity, approval, ranked; measured by ``basis`` cast (default) or electorate. ``quorum`` in voters (default
        more than half), ``deadline`` in seconds (30), ``tie``: no_decision, priority, hash, runoff,
        status_quo:<option>, chair:<agent>; ``veto``; ``barred`` {agent id: options that it may not choose}; ``change``
        first or last; ``payload`` for the voters. The same ``id`` is the same vote. Raises InvalidVote, NoVoters,
        UnknownAgent, VoteConflict.
        """
        return await self.votes.vote(question, options, voters=voters, id=id, **rules)

    #: Another name for `vote`. It is a vote with a quorum and a record, and no consensus protocol among the agents.
    reach_consensus = vote

    async def collect(
        self, type: str, payload: Any = None, *, to: Voters = None, **limits: Unpack[CollectOptions]
    ) -> Collected:
        """Send a message of ``type`` to many agents (None: all with a handler for it) and gather what the handlers
        return.

        Ends when all (or ``expected``) answered, ``stall`` seconds after the last answer once ``at_least`` (1) came, or
        after ``timeout`` (30) seconds. Raises TooFewAnswers (it lists the silent agents), NoVoters, UnknownAgent,
        InvalidVote.
        """
        return await self.votes.collect(type, payload, to=to, **limits)

    # -- agents and capabilities

    async def agents(self) -> list[AgentInfo]:
        """The live agents."""
        return await self.registry.agents()

    async def peers(self, capability: str | Callee[..., Any] | None = None, *, fresh: bool = False) -> list[AgentInfo]:
        """The live agents (that offer ``capability``) from memory (`Roster`); ``fresh`` reads them anew."""
        name = None if capability is None else name_of("capability", capability)
        return await self.roster.peers(name, fresh=fresh)

    async def find(
        self,
        capability: str | Callee[..., Any],
        *,
        version: int | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> list[AgentInfo]:
        """The live agents that can do tasks of ``capability``, those with free slots first. Raises NoCapableAgent.

        ``version`` and ``metadata`` leave out agents that do not declare them. They are for choosing: the queue is one
        for all versions.
        """
        name = name_of("capability", capability)
        paused = bool(await self.registry.paused([name]))
        return await self.asking.find(name, paused=paused, version=version, metadata=metadata)

    def members(self, since: str = "0-0") -> AsyncIterator[Membership]:
        """Agents that joined, changed, left and died after the place ``since`` of the feed, in order, without end; '$'
        means from now."""
        return self.roster.members(since)

    async def pause(self, capability: str | Callee[..., Any], *, by: str = "client") -> bool:
        """Let no agent begin tasks of the capability; False when it was paused already."""
        return await self.registry.pause(name_of("capability", capability), by=by)

    async def resume(self, capability: str | Callee[..., Any], *, by: str = "client") -> bool:
        """End a pause; False when there was none."""
        return await self.registry.resume(name_of("capability", capability), by=by)
