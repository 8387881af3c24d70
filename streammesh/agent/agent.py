"""The agent: a plain worker process that claims tasks, runs handlers under a lease, and settles the outcomes.

agent = Agent("librarian")

@agent.capability("summarize", retries=3, timeout=30)
async def summarize(text: str, sentences: int = 3) -> dict: ...

agent.run("redis://localhost:6379")
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Never, TypeVar, Unpack, cast

import tenacity

from streammesh.agent.declared_schedule import DeclaredSchedule, check_terms, interval
from streammesh.agent.declared_topic import DeclaredTopic
from streammesh.agent.process import AgentProcess, check_start
from streammesh.client.mesh import Mesh
from streammesh.declarations.declaration_checks import check_decorator, check_takes
from streammesh.declarations.declared import Declaration, declare
from streammesh.errors import ConfigError
from streammesh.handlers.around import Around, ThreadHook, Work
from streammesh.handlers.handler import BatchOptions, CapabilityOptions, Handler, Isolation, TaskDecorator
from streammesh.handlers.lifespan import Lifespan, given_by
from streammesh.handlers.thread_hooks import check_hook
from streammesh.limits.limit import Limit
from streammesh.messaging.messages import check_type
from streammesh.registry.membership_events import Membership
from streammesh.runtime.protected_tasks import run_to_completion
from streammesh.runtime.recycling import Recycling
from streammesh.scheduling.schedules import ScheduleOptions
from streammesh.serialization.annotations import name_of
from streammesh.store.credentials import CredentialProvider
from streammesh.wire import option_checks
from streammesh.wire.names import check_id, check_name
from streammesh.wire.printable import is_set_up, logger, to_stderr
from streammesh.wire.retention import RUN_RETENTION

if TYPE_CHECKING:
    from streammesh.agent.collaboration.gossip import GossipLoop
    from streammesh.agent.offered_capabilities import OfferedCapabilities
    from streammesh.agent.runtime import AgentRuntime
    from streammesh.handlers.batch import BatchDecorator
    from streammesh.rq.task_as_job import Bridge
    from streammesh.runs.workflow import Workflow, WorkflowDecorator

__all__ = ["Agent"]

_Function = TypeVar("_Function", bound=Callable[..., Any])
_Span = TypeVar("_Span", bound=Callable[..., AsyncIterator[Any]])
_Hook = TypeVar("_Hook", bound=Callable[[Work], Iterator[Any]])
_Opened = TypeVar("_Opened", bound=Callable[..., AsyncIterator[Any] | contextlib.AbstractAsyncContextManager[Any]])
_log = logger("streammesh.agent")


class Agent:
    """Handlers under a name. The process that serves them gets an id of its own: ``<name>.<epoch>``.

    ``slots`` is how many tasks run at once, ``lease`` the seconds after which a silent agent counts as dead (it beats
    four times in one), ``grace`` the seconds that running tasks have when the agent stops. ``gossip`` says whether it
    takes part in the gossip (None: from ten agents on); see `gossip`.
    """

    def __init__(
        self,
        name: str,
        *,
        slots: int = 32,
        lease: float | timedelta = 10.0,
        grace: float | timedelta = 30.0,
        gossip: bool | None = None,
    ) -> None:
        self.name = check_name(name, "agent name")
        self.slots = option_checks.whole(slots, "slots", least=1)
        self.lease = option_checks.seconds(lease, "lease", least=0.2, most=3600)
        self.grace = option_checks.seconds(grace, "grace")
        self.gossiping = None if gossip is None else option_checks.switch(gossip, "gossip")
        self.handlers: dict[str, Handler] = {}
        self.listeners: dict[str, Callable[..., Any]] = {}
        self.workflows: dict[str, Workflow] = {}
        self.predicates: dict[str, Callable[..., Any]] = {}
        self.watching: list[tuple[frozenset[str], Callable[[Membership], Any]]] = []
        self.bidders: dict[str, Callable[..., Any]] = {}
        self.voters: dict[str, Callable[..., Any]] = {}
        self.bridges: dict[str, Bridge] = {}
        self.lifespans: list[Lifespan] = []
        self.surroundings: list[Callable[[Work], AsyncIterator[None]]] = []
        self.thread_hooks: list[ThreadHook] = []
        #: Set by ``streammesh agent``, which replaces the process after the drain.
        self.recycling = Recycling()
        self.schedules: dict[str, DeclaredSchedule] = {}
        self.topics: list[DeclaredTopic] = []
        self.limits: dict[str, Limit] = {}
        self._serving: AgentRuntime | None = None
        self._halted = False

    def capability(
        self,
        name: str,
        *,
        retries: int = 0,
        retry: tenacity.BaseRetrying | None = None,
        timeout: float | timedelta | None = None,
        isolation: Isolation | None = None,
        retention: float | timedelta | None = None,
        memory: int | None = None,
        version: int = 1,
        metadata: Mapping[str, str] | None = None,
        result: Callable[[list[Any]], Any] | None = None,
        limits: Iterable[str] = (),
        fair: bool = False,
    ) -> TaskDecorator:
        """Declare a handler: its parameters are the payload's fields, its return value (any JSON) is the result.

        ``async def`` runs on the loop, ``def`` in a thread, ``isolation="process"`` in a process that a timeout kills.
        ``retries`` more attempts follow a failure, after waits that double;
        ``retry=tenacity.Retrying(wait=, stop=, retry=)`` sets the whole policy (the waiting is done in the server).
        ``timeout`` is seconds for one attempt, ``retention`` seconds that the finished record is kept,
        ``memory`` bytes of address space that its process may take (on Linux). A parameter annotated TaskContext
        receives the context. ``version`` and ``metadata`` are for callers that look for an agent (`Mesh.find`,
        `Mesh.request`): the capability has one queue, and any agent with a free slot claims from it. ``limits`` are
        names of limits (see `limit`), all of which have to let a task begin; with ``fair`` the keys of waiting tasks
        take turns. Raises ConfigError.

        A function that yields gives out each part at once, as by `TaskContext.emit`; its result is the list of them, or
        made of that by ``result``, such as ``"".join``.

        The function stays as it is, and every call takes it in place of the name: ``mesh.call(summarize, text="…")``.
        """
        check_decorator("capability", name)
        name = check_name(name, "capability")

        def declared(function: Any) -> Any:
            self._check_new(name)
            handler = self.handlers[name] = Handler.make(
                name,
                function,
                retries=retries,
                retry=retry,
                timeout=timeout,
                isolation=isolation,
                retention=retention,
                memory=memory,
                version=version,
                metadata=metadata,
                result=result,
                limits=limits,
                fair=fair,
                gives=given_by(self.lifespans),
            ).declared_by(self.name)
            return declare(function, Declaration("capability", name, version, function, handler.takes, makes=result))

        return declared

    def batch(
        self,
        name: str,
        *,
        size: int = 100,
        wait: float | timedelta = 0.05,
        at_once: int = 2,
        by: Literal["key"] | None = None,
        timeout: float | timedelta | None = None,
        **given: Unpack[BatchOptions],
    ) -> BatchDecorator:
        """Declare a handler that does many tasks in one call: ``async def embed(texts: list[Text]) -> list[Vector]``.

        It is called with up to ``size`` payloads, as soon as there are so many, or ``wait`` seconds after the first of
        them came; ``at_once`` calls run side by side. It returns a result for each, in order (or None); an error in a
        place, such as ``Reject("empty")``, is that of this task alone, and one that it raises is that of all. Each task
        is retried, cancelled and taken over by itself; one with which an agent died is tried alone. With ``by="key"``
        all tasks of a call have the same key. ``timeout`` is for one call; a parameter ``list[TaskContext]`` gets the
        contexts; other options as for `capability`. Raises ConfigError.
        """
        from streammesh.handlers.batch import BatchHandler, one_task

        check_decorator("batch", name)
        option_checks.known_only(given, BatchOptions.__annotations__, "agent.batch")
        name = check_name(name, "capability")

        def declared(function: Any) -> Any:
            self._check_new(name)
            gives = given_by(self.lifespans)
            batch = BatchHandler(name, function, size=size, wait=wait, at_once=at_once, by=by, timeout=timeout)
            handler = Handler.make(name, task := one_task(batch, gives), gives=gives, **given)
            self.handlers[name] = replace(
                handler, slots=batch.slots, bind_slots=batch.bind_slots, timeout=batch.timeout
            )
            said = Declaration(
                "capability", name, handler.skill.version, task, handler.takes, whole=batch.describe_mismatch
            )
            return declare(function, said)

        return declared

    def _check_new(self, capability: str) -> None:
        if self.serving is not None:
            raise ConfigError(
                f"agent {self.name!r} is at work already, and would not offer {capability!r}; declare it before, or "
                f"add it by await agent.announce({capability!r}, function)"
            )
        if capability in self.handlers:
            raise ConfigError(f"agent {self.name!r} has a handler for capability {capability!r} already")

    def limit(
        self,
        name: str,
        *,
        concurrency: int | None = None,
        rate: tuple[int, float] | None = None,
        burst: int | None = None,
        each: Literal["key"] | None = None,
        strict: bool = False,
        on_dead: Literal["next", "stop"] = "next",
    ) -> None:
        """Declare a limit for all agents of the mesh; capabilities name it: ``capability("ask", limits=["openai"])``.

        At most ``concurrency`` of their tasks run at once, and ``rate=(500, 60)`` lets 500 begin in 60 seconds, one
        after the other; ``burst=10`` lets ten begin at once after a pause, and so up to nine more in those 60 seconds.
        With ``each="key"`` every key of tasks (`Mesh.enqueue`) has a limit of its own. ``strict=True`` lets one task of
        a key run at a time, in the order in which they were enqueued, through retries and crashes; with
        ``on_dead="stop"`` a dead one holds up those behind it until somebody retries or skips it. The mesh keeps what
        was declared last; an operator may change it (``streammesh limits set``). Raises ConfigError.
        """
        made = Limit.make(name, concurrency, rate, burst, each, strict, on_dead)
        if made.name in self.limits:
            raise ConfigError(f"agent {self.name!r} has a limit {name!r} already")
        self.limits[made.name] = made

    async def announce(self, capability: str, function: Callable[..., Any], **given: Unpack[CapabilityOptions]) -> None:
        """Add a capability while serving; options as for `capability`. Returns when the others can see it.

        It ends with this serving: the next one offers only the capabilities declared with `capability`. Raises
        ConfigError.
        """
        await self._offering().announce(Handler.make(capability, function, **given))

    async def withdraw(self, capability: str) -> None:
        """Remove a capability while serving; returns when its running tasks have ended, and the others can see it.

        From the call on none of its tasks is begun. Waiting tasks stay for other agents, also for those that come
        later; tasks addressed to this agent are handed on. If the call is cancelled before its end, the capability is
        offered as before. A handler of that capability must not await it. Raises ConfigError.
        """
        await self._offering().withdraw(capability)

    def _offering(self) -> OfferedCapabilities:
        if self._serving is None or not self._serving.id:
            raise ConfigError(f"agent {self.name!r} is not at work; declare what it offers with @agent.capability")
        return self._serving.parts.offered

    def can_handle(self, capability: str) -> Callable[[_Function], _Function]:
        """Declare a function that decides whether this agent does a task of ``capability``; it is called after the
        claim.

        ``function(payload, load: Load)``, async or plain (then in a thread), returns True or None to do it, False or
        ``Refuse(reason, retry_after)`` to hand it on to another agent, ``Defer(seconds)`` to delay it. No failure is
        counted and nothing is lost; `streammesh.agent.tasks.refused_tasks` says where it goes. A handler may
        raise Refuse and Defer too, before it has done anything.
        """
        check_decorator("can_handle", capability)
        capability = check_name(capability, "capability")
        where, takes = f"can_handle of capability {capability!r}", "two parameters, as in async def f(payload, load)"
        return self._kept(self.predicates, capability, where, partial(check_takes, where, count=2, takes=takes))

    def _kept(
        self, place: dict[str, Callable[..., Any]], name: str, what: str, check: Callable[[Any], None]
    ) -> Callable[[_Function], _Function]:
        """A decorator that checks a function and keeps it as ``name`` in ``place``; ``what`` it is, for an error."""

        def declare(function: _Function) -> _Function:
            check(function)
            if name in place:
                raise ConfigError(f"agent {self.name!r} has a function for this already: {what}")
            place[name] = function
            return function

        return declare

    def rq(
        self,
        function: str,
        *,
        queue: str = "default",
        capability: str | None = None,
        url: str | None = None,
        timeout: float | timedelta = 180.0,
        retries: int = 0,
        retry: tenacity.BaseRetrying | None = None,
        retention: float | timedelta | None = None,
        callbacks: bool = True,
        limits: Iterable[str] = (),
        fair: bool = False,
    ) -> None:
        """Offer a function that RQ's workers run: ``agent.rq("reports.build", queue="high")``.

        Each task becomes one job of that queue (JSON serializer: start them as ``rq worker -S json high``) and ends as
        the job does; RQ enforces ``timeout`` (seconds), and cancelling the task cancels or stops the job.
        ``capability`` is the function's name unless given, ``url`` the mesh's own server. ``callbacks=False`` where
        RQ's workers do not have streammesh installed: then the end of a job is seen about a second later. Retries and
        limits are those of the mesh, each retry a job of its own. RQ's workers run any function for anybody who may
        write to their server. Raises ConfigError.
        """
        from streammesh.rq.task_as_job import Bridge, bridged

        timeout = option_checks.seconds(timeout, f"rq {function!r}: timeout", least=0.001)
        bridge = self.bridges.setdefault(url or "", Bridge(url))
        work = bridged(bridge, function, queue, timeout, callbacks=callbacks)
        rest: CapabilityOptions = {
            "retries": retries,
            "retry": retry,
            "retention": retention,
            "limits": limits,
            "fair": fair,
        }
        self.capability(capability or function, **rest)(work)

    def workflow(
        self, name: str, *, version: int = 1, retention: float | timedelta = RUN_RETENTION
    ) -> WorkflowDecorator:
        """Declare a workflow: ``async def f(run: Run, **input)``. Runs keep the version that they were started with.

        ``retention`` is seconds that a run is kept after its end, with its journal and its id; a week unless given.
        `Mesh.start` may say otherwise for one run. Raises ConfigError.
        """
        from streammesh.runs.workflow import Workflow

        check_decorator("workflow", name)

        def declared(function: Any) -> Any:
            made = Workflow.make(name, version, function, retention)
            if made.stream in self.workflows:
                raise ConfigError(f"agent {self.name!r} has version {version} of workflow {name!r} already")
            self.workflows[made.stream] = made
            return declare(function, Declaration("workflow", made.name, made.version, function, made.takes, skipped=1))

        return declared

    def lifespan(self, function: _Opened) -> _Opened:
        """Declare what each process of the agent opens before it works, and closes after it: ``async def`` with one
        yield.

        Handlers get what it yields by annotation, like a TaskContext: ``async def fetch(url: str, client: Client =
        injected)``; without the default where the lifespan is declared first and says ``-> AsyncIterator[Client]``.
        It may take the mesh. An error in it ends the start. Raises ConfigError.
        """
        made = Lifespan.make(function)
        if made.gives is not None and any(made.gives == other.gives for other in self.lifespans):
            raise ConfigError(
                f"agent {self.name!r} has a lifespan that yields a {name_of(made.gives)} already; handlers get it by "
                "its type, so let this one yield a class of its own"
            )
        self.lifespans.append(made)
        return function

    def around(self, function: _Span) -> _Span:
        """Declare code around every task, step and activation of a run (after its replay): ``async def f(work: Work)``
        with one yield. It sees their errors; an error of its own fails that one. Raises ConfigError.
        """
        check_takes("around", function, 1, "one parameter, the Work, as in async def f(work): …; yield", yields=True)
        self.surroundings.append(function)
        return function

    def around_thread(self, function: _Hook) -> _Hook:
        """Declare a hook that runs in the thread of every ``def`` handler, batch and step, before and after it.

        Write ``def hook(work: Work)`` with one yield. Use it for thread-local state, such as Django's database
        connections. The hook sees the handler's error and cannot swallow it. An error in the hook fails the attempt.
        With ``isolation="process"``, the worker process imports the hook and runs it. Raises ConfigError.
        """
        check_hook(function)
        self.thread_hooks.append(cast(ThreadHook, function))
        return function

    def cron(
        self, expression: str, *, tz: str = "UTC", name: str | None = None, **options: Unpack[ScheduleOptions]
    ) -> Callable[[_Function], _Function]:
        """Declare when a capability or workflow is started, above its own decorator: ``@agent.cron("0 7 * * mon-fri",
        tz="Europe/Berlin")``.

        Agents put it into the mesh when they start; there is one schedule, however many they are. ``name`` is that of
        the capability or workflow unless given, the other options are those of `Mesh.schedule`. One that is no longer
        declared is shown as stale, and stays until somebody removes it. Raises ConfigError.
        """
        return self._scheduled("cron", name, {"cron": expression, "tz": tz, **options})

    def every(
        self,
        *unnamed: Never,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float | timedelta = 0,
        name: str | None = None,
        **options: Unpack[ScheduleOptions],
    ) -> Callable[[_Function], _Function]:
        """As `cron`, at an interval: ``@agent.every(minutes=5)``."""
        return self._scheduled("every", name, {"every": interval(unnamed, days, hours, minutes, seconds), **options})

    def _scheduled(
        self, decorator: str, name: str | None, options: Mapping[str, Any]
    ) -> Callable[[_Function], _Function]:
        check_terms(decorator, options)

        def declared(function: _Function) -> _Function:
            one = DeclaredSchedule.make(function, name, decorator, options)
            if one.name in self.schedules:
                raise ConfigError(f"agent {self.name!r} has a schedule {one.name!r} already; give this one a name=")
            self.schedules[one.name] = one
            return function

        return declared

    def topic(self, name: str) -> Callable[[_Function], _Function]:
        """Declare that each message of a topic starts a capability or workflow, once in the mesh, from the first agent
        on; above its own decorator: ``@agent.topic("orders")``. The message is the payload. Raises ConfigError.
        """
        check_decorator("topic", name)

        def declared(function: _Function) -> _Function:
            self.topics.append(DeclaredTopic.make(function, name, self.topics))
            return function

        return declared

    def on(self, type: str) -> Callable[[_Function], _Function]:
        """Declare a handler for messages of a type: it gets the Message; its return value answers a request.

        Nobody sends ``broadcast.gap``: its handler is called where broadcasts were dropped before this agent read them,
        with {"lost": how many, "after": entry, "first": entry, "error": text of the BroadcastGap}.
        """
        check_decorator("on", type)
        where, takes = f"messages of type {type!r}", "one parameter, the Message, as in async def f(message)"
        check = partial(check_takes, where, count=1, takes=takes)
        return self._kept(self.listeners, check_type(type), where, check)

    def on_join(self, function: _Function) -> _Function:
        """Declare a function of a `Membership`: called for each agent that joins while this one serves, in order."""
        check_takes("on_join", function, 1, "one parameter, the Membership, as in async def f(membership)")
        self.watching.append((frozenset({"joined"}), function))
        return function

    def on_leave(self, function: _Function) -> _Function:
        """Declare a function of a `Membership`: called for each agent that left (reason left) or died (reason expired),
        in order.

        Events from the time when no agent of this process served are in `Mesh.members`, from a cursor on.
        """
        check_takes("on_leave", function, 1, "one parameter, the Membership, as in async def f(membership)")
        self.watching.append((frozenset({"left", "died"}), function))
        return function

    def bids(self, capability: str) -> Callable[[_Function], _Function]:
        """Declare how this agent bids in auctions of a capability: ``f(call: CallForBids) -> Bid | Refusal``.

        It is called only while a slot is free. Without it the agent bids by load. Raises ConfigError.
        """
        check_decorator("bids", capability)
        capability = check_name(capability, "capability")
        where, takes = f"bids for capability {capability!r}", "one parameter, the CallForBids, as in async def f(call)"
        return self._kept(self.bidders, capability, where, partial(check_takes, where, count=1, takes=takes))

    def votes(self, topic: str = "default") -> Callable[[_Function], _Function]:
        """Declare a voter: ``async def f(ballot: Ballot)`` answers an option, a list of them (approval, ranked), or
        None to abstain.

        If it raises, or answers anything else, that is reported as an invalid ballot.
        """
        check_decorator("votes", topic)
        topic = check_id(topic, "topic of votes")
        where, takes = f"votes on topic {topic!r}", "one parameter, the Ballot, as in async def f(ballot)"
        return self._kept(self.voters, topic, where, partial(check_takes, where, count=1, takes=takes))

    def include(self, other: Agent) -> None:
        """Take over every handler of another agent, so that one process offers them all.
        Raises ConfigError on a clash.
        """
        both: tuple[tuple[Mapping[str, Any], dict[str, Any]], ...] = (
            (other.handlers, self.handlers),
            (other.listeners, self.listeners),
            (other.workflows, self.workflows),
            (other.bidders, self.bidders),
            (other.voters, self.voters),
            (other.predicates, self.predicates),
            (other.schedules, self.schedules),
            ({name: one for name, one in other.limits.items() if self.limits.get(name) != one}, self.limits),
        )
        for names, mine in both:
            for name in names:
                if name in mine:
                    raise ConfigError(
                        f"agent {self.name!r} has a handler for {name!r} already; {other.name!r} brings another"
                    )
        for names, mine in both:
            mine.update(names)
        # Under the other agent's name, not by URL alone: the handlers that were taken over hold their own bridges.
        self.bridges.update({f"{other.name} {url}": bridge for url, bridge in other.bridges.items()})
        self.watching += other.watching
        self.topics += other.topics
        self.lifespans += other.lifespans
        self.surroundings += other.surroundings
        self.thread_hooks += other.thread_hooks

    async def serve(self, mesh: Mesh, *, burst: bool = False, ready_file: Path | str | None = None) -> None:
        """Serve on an open mesh until `stop`; with ``burst`` until nothing waits. Leaves the registry in order, also
        when it is cancelled: that counts as a `stop`."""
        # Not before: callers, and the processes of handlers, import an agent's module for its functions alone.
        from streammesh.agent.assembly import Declared
        from streammesh.agent.runtime import AgentRuntime

        ready_file = check_start(self.name, ready_file)
        if self._serving is not None and not self._serving.forked:
            raise ConfigError(
                f"agent {self.name!r} is being served already; make a second Agent, or start a second process"
            )
        declared = Declared(
            self.name,
            dict(self.handlers),
            self.listeners,
            self.workflows,
            self.bidders,
            self.voters,
            self.watching,
            self.predicates,
            slots=self.slots,
            lease=self.lease,
            grace=self.grace,
            gossip=self.gossiping,
            ready_file=ready_file,
            lifespans=self.lifespans,
            around=Around(
                [*([mesh.spans.middleware(mesh.journal)] if mesh.spans else []), *self.surroundings], self.thread_hooks
            ),
            recycling=self.recycling,
            schedules=self.schedules,
            topics=self.topics,
            limits=self.limits,
            bridged=any(not bridge.elsewhere for bridge in self.bridges.values()),
        )
        declared.check()
        serving = self._serving = AgentRuntime(mesh, declared)
        if self._halted:
            serving.stop()
        try:
            await serving.serve(burst=burst)
        finally:
            try:
                await run_to_completion(self._close_bridges())
            finally:
                self._serving = None

    async def _close_bridges(self) -> None:
        for bridge in self.bridges.values():
            await bridge.close()

    def stop(self) -> None:
        """Drain: claim nothing new, hand back tasks that have not begun, finish running ones within ``grace``. Returns
        at once.

        From any thread. It also stops a `serve` that was put on the loop and has not begun; without one it does
        nothing.
        """
        if self._serving is not None:
            self._serving.stop()
            return
        with contextlib.suppress(RuntimeError):
            loop = asyncio.get_running_loop()
            self._halted = True
            # By then everything that was on the loop before this call has begun.
            loop.call_soon(self._forget_halt)

    def _forget_halt(self) -> None:
        self._halted = False

    @property
    def gossip(self) -> GossipLoop | None:
        """The gossip of the agent while it serves (set, get, cards, observed)."""
        return self._serving.joined.gossip if self._serving is not None and self._serving.joined is not None else None

    @property
    def serving(self) -> AgentRuntime | None:
        """The running agent, from when it has joined until it has ended: its id, its claims, counters."""
        return self._serving if self._serving is not None and self._serving.id else None

    def run(
        self,
        url: str | None = None,
        *,
        namespace: str | None = None,
        burst: bool = False,
        ready_file: Path | str | None = None,
        unsafe: bool = False,
        credential_provider: CredentialProvider | None = None,
    ) -> int:
        """Connect and serve until SIGTERM or SIGINT, which drain; a second one stops at once. Returns the exit code.

        0 when it ended by itself, 130 or 143 after a signal. Unless the application has set up `logging`, the agent
        logs to stderr, from INFO on, as with ``streammesh agent``. The application's own handlers for these signals are
        restored at the end. Threads, tasks and child processes that handlers left behind do not keep the process alive
        when the program is over. Code in C that holds the interpreter for three leases (10 s at least) ends the
        process, by SIGVTALRM, with the tracebacks of all threads on stderr; so does, with the code 70 and a line in the
        log, a loop that stands still for twelve leases (30 s at least). Raises ConfigError anywhere but in the main
        thread, and where an event loop runs already: there it is ``await agent.serve(mesh)``.
        """
        ready_file = check_start(self.name, ready_file)

        async def connected() -> None:
            name = f"streammesh:{self.name}"
            async with Mesh.connect(
                url,
                namespace=namespace,
                patience=None,
                name=name,
                unsafe=unsafe,
                credential_provider=credential_provider,
            ) as mesh:
                await self.serve(mesh, burst=burst, ready_file=ready_file)

        process = AgentProcess(self.name, self.grace, self.lease, connected, lambda: bool(self._serving), self.stop)
        if not is_set_up(_log):
            to_stderr("INFO")
        return process.run()

    def describe(self) -> Mapping[str, str]:
        """Capability -> its parameters."""
        return {name: handler.usage() for name, handler in self.handlers.items()}
