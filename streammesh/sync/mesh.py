"""The sync client itself: every method of `streammesh.Mesh`; each call waits for its result."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar, Unpack, overload

from streammesh.client.many_tasks import ManyOptions, MapOptions, Payloads
from streammesh.client.mesh import Mesh as AsyncMesh
from streammesh.declarations.declared import Callee, RemoteFunction
from streammesh.deprecated import renamed_argument
from streammesh.errors import ConfigError, MeshError, PayloadConflict
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.membership_events import Membership
from streammesh.runs.record import RunRecord
from streammesh.store.credentials import CredentialProvider
from streammesh.sync.handles import Auction, DeadLetters, Inbox, RunHandle, Schedule, Subscription, Task
from streammesh.sync.portal import Portal
from streammesh.tasks.handle import Task as AsyncTask
from streammesh.tasks.record import TaskRecord
from streammesh.wire.deduplication import Debounce, Unique
from streammesh.wire.limit_options import TaskKey
from streammesh.wire.option_checks import OnConflict, Priority

if TYPE_CHECKING:
    from streammesh.scheduling.schedules import ScheduleTerms
    from streammesh.voting.decision import Decision
    from streammesh.voting.motion import VoteOptions, Voters
    from streammesh.voting.scatter_gather import Collected, CollectOptions

__all__ = ["Mesh"]

P = ParamSpec("P")
R = TypeVar("R")


class Mesh:
    """A client of one mesh. Make it with `connect`, use it as ``with``. Safe to share between threads.

    Without a ``with``, such as at the top of a web application, the first call connects it, and in each process that a
    fork makes the first call there. A client that is left open does not keep a script from ending.
    """

    def __init__(self, mesh: AsyncMesh) -> None:
        self._mesh = mesh
        self._portal = Portal(mesh)
        self.dead = DeadLetters(self._portal)
        self.inbox = Inbox(self._portal)

    @classmethod
    def connect(
        cls,
        url: str | None = None,
        *,
        namespace: str | None = None,
        shards: int | None = None,
        patience: float | None = 10.0,
        name: str = "streammesh",
        unsafe: bool = False,
        durability: str | None = None,
        tracing: bool = False,
        credential_provider: CredentialProvider | None = None,
    ) -> Self:
        """A client for the mesh ``namespace`` at ``url``; nothing is sent before ``with``, `open` or the first call.

        Missing arguments have the defaults of `streammesh.Mesh.connect`.
        """
        return cls(
            AsyncMesh.connect(
                url,
                namespace=namespace,
                shards=shards,
                patience=patience,
                name=name,
                unsafe=unsafe,
                durability=durability,
                tracing=tracing,
                credential_provider=credential_provider,
            )
        )

    def open(self) -> Self:
        """Start the loop's thread and connect. Raises StoreUnavailable, ServerUnfit, MeshMismatch; ConfigError where it
        is open already."""
        self._portal.open()
        return self

    def close(self) -> None:
        """Close the connections and end the thread. Calls that still wait in other threads raise a MeshError."""
        self._portal.close()

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return repr(self._mesh)

    @property
    def namespace(self) -> str:
        """The mesh's name."""
        return self._mesh.namespace

    def wait(self, work: Callable[[AsyncMesh], Awaitable[R]]) -> R:
        """Run a function on the async client, wait for it and return its result: the way to every service.

        mesh.wait(lambda m: m.registry.drain("librarian.7"))
        """
        return self._portal.ask(work)

    def _task(self, task: AsyncTask[R]) -> Task[R]:
        return Task(self._portal, task)

    # -- tasks

    @overload
    def enqueue(self, capability: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> Task[R]: ...
    @overload
    def enqueue(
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
    def enqueue(self, capability: Any, /, *args: Any, **fields: Any) -> Task[Any]:
        """Enqueue one task; options, atomicity and errors as in `streammesh.Mesh.enqueue`."""
        return self._task(self._portal.wait(partial(self._mesh.enqueue, capability, *args, **fields)))

    @overload
    def enqueue_many(
        self, capability: Callee[..., R], payloads: Payloads, /, **options: Unpack[ManyOptions]
    ) -> list[Task[R] | PayloadConflict]: ...
    @overload
    def enqueue_many(
        self, capability: str, payloads: Payloads, /, **options: Unpack[ManyOptions]
    ) -> list[Task[Any] | PayloadConflict]: ...
    def enqueue_many(
        self, capability: Any, payloads: Iterable[Mapping[str, Any]], /, **options: Any
    ) -> list[Task[Any] | PayloadConflict]:
        """Enqueue many tasks, 1,000 in a round trip; a Task or a PayloadConflict for each, in order."""
        verdicts = self._portal.wait(partial(self._mesh.enqueue_many, capability, payloads, **options))
        return [self._task(one) if isinstance(one, AsyncTask) else one for one in verdicts]

    @overload
    def call(self, capability: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> R: ...
    @overload
    def call(
        self,
        capability: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        timeout: float | timedelta | None = None,
        **options: Any,
    ) -> Any: ...
    def call(self, capability: Any, /, *args: Any, **fields: Any) -> Any:
        """Enqueue a task and wait for its result. Options and errors as for `enqueue` and `Task.result`."""
        return self._portal.wait(partial(self._mesh.call, capability, *args, **fields))

    @overload
    def map(self, capability: Callee[..., R], payloads: Payloads, /, **options: Unpack[MapOptions]) -> Iterator[R]: ...
    @overload
    def map(
        self, capability: Callee[..., R], payloads: Payloads, /, *, raising: bool, **options: Unpack[MapOptions]
    ) -> Iterator[R | MeshError]: ...
    @overload
    def map(
        self, capability: str, payloads: Payloads, /, *, raising: bool = True, **options: Unpack[MapOptions]
    ) -> Iterator[Any]: ...
    def map(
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
    ) -> Iterator[Any]:
        """Run ``payloads`` with at most ``limit`` unfinished at once; yield results in order, or as they complete.

        The payloads are read lazily, in this thread.
        """
        return self._portal.each(
            lambda m: m.map(capability, payloads, limit=limit, ordered=ordered, raising=raising, ids=ids, **options)
        )

    @overload
    def results(
        self, tasks: Iterable[Task[R] | RunHandle[R] | MeshError], *, timeout: float | timedelta | None = None
    ) -> list[R]: ...
    @overload
    def results(
        self,
        tasks: Iterable[Task[R] | RunHandle[R] | MeshError],
        *,
        timeout: float | timedelta | None = None,
        raising: bool,
    ) -> list[R | MeshError]: ...
    def results(
        self, tasks: Iterable[Any], *, timeout: float | timedelta | None = None, raising: bool = True
    ) -> list[Any]:
        """The results of many tasks and runs, in their order, in one wait; errors as in `streammesh.Mesh.results`."""
        tasks = list(tasks)
        for one in tasks:
            if isinstance(one, Task | RunHandle) and one._portal is not self._portal:
                verb = "task" if isinstance(one, Task) else "run"
                raise ConfigError(f"{one.id} was given by another Mesh; this one has it as mesh.{verb}({one.id!r})")
        own = [one._task if isinstance(one, Task) else one if isinstance(one, MeshError) else one._run for one in tasks]
        return self._portal.wait(partial(self._mesh.results, own, timeout=timeout, raising=raising))

    def task(self, id: str) -> Task[Any]:
        """A handle on a task by its id, also after a restart."""
        self._portal.opened()
        return self._task(self._mesh.task(id))

    def tasks(
        self,
        state: str | Collection[str] | None = None,
        capability: str | Callee[..., Any] | None = None,
        header: Mapping[str, str] | None = None,
        since: datetime | None = None,
        limit: int = 50,
    ) -> list[TaskRecord]:
        """Records of tasks, newest first; arguments as in `streammesh.Mesh.tasks`."""
        return self._portal.wait(self._mesh.tasks, state, capability, header, since, limit)

    # -- runs

    @overload
    def start(self, workflow: Callee[P, R], /, *args: P.args, **fields: P.kwargs) -> RunHandle[R]: ...
    @overload
    def start(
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
    def start(self, workflow: Any, /, *args: Any, **fields: Any) -> RunHandle[Any]:
        """Start a run of a workflow; options, atomicity and errors as in `streammesh.Mesh.start`."""
        if isinstance(workflow, str) and isinstance(fields.get("signals"), Iterator):
            # In this thread: it may read a database.
            fields["signals"] = list(fields["signals"])
        return RunHandle(self._portal, self._portal.wait(partial(self._mesh.start, workflow, *args, **fields)))

    def start_many(
        self,
        workflow: Any,
        inputs: Iterable[Mapping[str, Any]],
        /,
        *,
        ids: Iterable[str] | None = None,
        version: int = 1,
    ) -> list[RunHandle[Any] | MeshError]:
        """Start many runs, hundreds in a round trip; a handle or an error for each,
        as in `streammesh.Mesh.start_many`.
        """
        found = self._portal.wait(partial(self._mesh.start_many, workflow, inputs, ids=ids, version=version))
        return [one if isinstance(one, Exception) else RunHandle(self._portal, one) for one in found]

    def run(self, id: str) -> RunHandle[Any]:
        """A handle on a run by its id, also after a restart."""
        self._portal.opened()
        return RunHandle(self._portal, self._mesh.run(id))

    def runs(
        self,
        state: str | Collection[str] | None = None,
        workflow: str | Callee[..., Any] | None = None,
        since: datetime | None = None,
        limit: int = 50,
        header: Mapping[str, str] | None = None,
        *,
        status: str | Collection[str] | None = None,
    ) -> list[RunRecord]:
        """Heads of runs, newest first; arguments as in `streammesh.Mesh.runs`."""
        state = renamed_argument("status", status, "state", state)
        return self._portal.wait(self._mesh.runs, state, workflow, since, limit, header)

    # -- schedules

    def schedule(self, name: str, **terms: Unpack[ScheduleTerms]) -> Schedule:
        """Start a workflow, or enqueue a task, at set times; options, atomicity and errors as in
        `streammesh.Mesh.schedule`.
        """
        return Schedule(self._portal, self._portal.wait(partial(self._mesh.schedule, name, **terms)))

    # -- auctions

    def auction(
        self, capability: str | RemoteFunction[..., Any], payload: Mapping[str, Any] | None = None, /, **options: Any
    ) -> Auction:
        """Give a task to the agent that bids best; options and errors as in `streammesh.Mesh.auction`."""
        return Auction(self._portal, self._portal.wait(partial(self._mesh.auction, capability, payload, **options)))

    # -- messages

    def send(self, to: str, type: str, payload: Any = None) -> str:
        """Send a message to one agent (id or name); returns its id. Raises UnknownAgent."""
        return self._portal.wait(self._mesh.send, to, type, payload)

    def broadcast(self, type: str, payload: Any = None) -> str:
        """Send a message to every live agent; returns its id."""
        return self._portal.wait(self._mesh.broadcast, type, payload)

    def publish(
        self, topic: str, payload: Any = None, *, require_subscriber: bool = False, id: str | None = None
    ) -> str:
        """Publish a message on a topic; returns its id. Errors as in `streammesh.Mesh.publish`."""
        return self._portal.wait(
            partial(self._mesh.publish, topic, payload, require_subscriber=require_subscriber, id=id)
        )

    def subscribe(
        self, topic: str, group: str | None = None, start: str = "tail", *, lease: float = 10.0, prefetch: int = 1
    ) -> Subscription:
        """Messages of a topic: ``with mesh.subscribe("news") as messages: for message in messages: …``; as
        `streammesh.Mesh.subscribe`.
        """
        self._portal.opened()
        return Subscription(self._portal, self._mesh.subscribe(topic, group, start, lease=lease, prefetch=prefetch))

    def request(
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
        """Ask one agent (``to``, else one that understands ``type``) and return its answer; as
        `streammesh.Mesh.request`.
        """
        return self._portal.wait(
            partial(
                self._mesh.request,
                type,
                payload,
                to=to,
                timeout=timeout,
                strategy=strategy,
                affinity=affinity,
                retries=retries,
                idempotent=idempotent,
                capability=capability,
                version=version,
                metadata=metadata,
            )
        )

    # -- many agents at once

    def vote(
        self,
        question: str,
        options: Sequence[str],
        *,
        voters: Voters = None,
        id: str | None = None,
        **rules: Unpack[VoteOptions],
    ) -> Decision:
        """Put a question to the vote and return its one decision; options and errors as in `streammesh.Mesh.vote`."""
        return self._portal.wait(partial(self._mesh.vote, question, options, voters=voters, id=id, **rules))

    reach_consensus = vote

    def collect(
        self, type: str, payload: Any = None, *, to: Voters = None, **limits: Unpack[CollectOptions]
    ) -> Collected:
        """Ask many agents and gather their answers; options and errors as in `streammesh.Mesh.collect`."""
        return self._portal.wait(partial(self._mesh.collect, type, payload, to=to, **limits))

    # -- agents and capabilities

    def agents(self) -> list[AgentInfo]:
        """The live agents."""
        return self._portal.wait(self._mesh.agents)

    def peers(self, capability: str | Callee[..., Any] | None = None, *, fresh: bool = False) -> list[AgentInfo]:
        """The live agents (that offer ``capability``) from memory; ``fresh`` reads them anew."""
        return self._portal.wait(partial(self._mesh.peers, capability, fresh=fresh))

    def find(
        self,
        capability: str | Callee[..., Any],
        *,
        version: int | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> list[AgentInfo]:
        """The live agents that can do tasks of ``capability`` (in that version, with that metadata), those with free
        slots first; raises NoCapableAgent."""
        return self._portal.wait(partial(self._mesh.find, capability, version=version, metadata=metadata))

    def members(self, since: str = "0-0") -> Iterator[Membership]:
        """Agents that joined, changed, left and died after the place ``since`` of the feed, in order, without end; '$'
        means from now."""
        return self._portal.each(lambda m: m.members(since))

    def pause(self, capability: str | Callee[..., Any], *, by: str = "client") -> bool:
        """Let no agent begin tasks of the capability; False when it was paused already."""
        return self._portal.wait(partial(self._mesh.pause, capability, by=by))

    def resume(self, capability: str | Callee[..., Any], *, by: str = "client") -> bool:
        """End a pause; False when there was none."""
        return self._portal.wait(partial(self._mesh.resume, capability, by=by))
