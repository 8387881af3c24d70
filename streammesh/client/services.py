"""The parts of a client of a mesh: how it connects, which servers it refuses, and the services that it opens.

`Mesh` adds the methods.
"""

from __future__ import annotations

import asyncio
import os
import threading
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self

from streammesh.client.otel_spans import Spans, TracedJournal, TracedTasks
from streammesh.client.settings import from_env
from streammesh.errors import ConfigError, MeshMismatch
from streammesh.migration.layout1 import IN_PROGRESS
from streammesh.registry.registry import Registry
from streammesh.registry.roster import Roster
from streammesh.runs.run_store import Journal
from streammesh.runtime.protected_tasks import agent_loop, in_workflow
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.credentials import CredentialProvider, with_provider
from streammesh.store.embedded import Embedded
from streammesh.store.fork_and_loop_guard import uncopied
from streammesh.store.lenient_replies import whole
from streammesh.store.reply_listener import Replies
from streammesh.store.store import Store
from streammesh.tasks.queue import Tasks
from streammesh.wire.hash_slots import shard_tags
from streammesh.wire.keys import Keys
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import seconds, switch
from streammesh.wire.printable import logger
from streammesh.wire.runaway_limits import FlowLimits

if TYPE_CHECKING:
    from streammesh.auctions.auctions import Auctions
    from streammesh.inspection.overview import MeshOverview
    from streammesh.inspection.run_listing import RunListing
    from streammesh.inspection.task_listing import TaskListing
    from streammesh.limits.limit_store import Limits
    from streammesh.messaging.messages import Messages
    from streammesh.messaging.topics import Topics
    from streammesh.routing.peer_stats import PeerStats
    from streammesh.routing.router import Router
    from streammesh.runs.inbox import Inbox
    from streammesh.scheduling.schedules import Schedules
    from streammesh.scheduling.timers import Timers
    from streammesh.tasks.bulk_acts import BulkActs
    from streammesh.tasks.dead_letters import DeadLetters
    from streammesh.voting.votes import Votes

__all__ = [
    "LAYOUT",
    "Services",
    "create_mesh",
]


_log = logger("streammesh.mesh")

#: The services that `Services.open` makes.
_ROOMS = frozenset(("keys", "replies", "queue", "registry", "roster", "journal"))

#: The version of the key layout that this code uses.
LAYOUT = 2
MOST_SHARDS = 1024
#: Numbers of shards that many numbers of primaries divide.
CLUSTERED = (6, 12, 24)


async def create_mesh(store: Store, keys: Keys, shards: int) -> list[str]:
    """Create the mesh of ``keys`` where it is not there; returns what `mesh_open` says of it."""
    told = [LAYOUT, shards, " ".join(shard_tags(keys.namespace, shards))]
    found: list[str] = await store.run("mesh_open", [keys.prefix()], told)
    return found


class AtWork(Protocol):
    """An agent that runs on a mesh: ``ended`` is set when it has left, after a `stop`."""

    ended: asyncio.Event

    def stop(self) -> None: ...


class Services:
    """A client of one mesh, closed until `open`: its connections, and the services that share them."""

    def __init__(
        self,
        url: str,
        namespace: str,
        *,
        shards: int | None,
        patience: float | None,
        name: str,
        unsafe: bool,
        looking: bool = False,
        durability: str | None = None,
        tracing: bool = False,
    ) -> None:
        self.namespace = check_name(namespace, "namespace")
        self._given = url
        if shards is not None and shards not in range(1, MOST_SHARDS + 1):
            raise ConfigError(f"shards={shards!r} is not usable: expected 1 to {MOST_SHARDS}")
        self._shards = None if shards is None else int(shards)
        #: When the mesh was created, as it says: another time means that the server has lost it meanwhile.
        self.created_at = ""
        self._unsafe = switch(unsafe, "unsafe")
        #: Whether it only reads: then it creates nothing, and the right to read is enough.
        self._looking = looking
        self._name = name
        self._patience = patience
        self._durability = durability
        #: None where nobody asked for tracing.
        self.spans = Spans() if tracing else None
        self._opened = False
        self._implied = False
        self._embedded = Embedded.at(url) if url.startswith("embedded://") else None
        self._begin()

    def _begin(self) -> None:
        """Make new connections."""
        #: The agents that run on it: not those of another process or loop.
        self.at_work: set[AtWork] = set()
        # By its folder, not by the URL once more: a fork may have changed its working folder.
        self._embedded = self._embedded and Embedded(self._embedded.folder, port=self._embedded.port)
        self.url = self._embedded.url if self._embedded else self._given
        self.store = Store(
            self.url,
            name=self._name,
            patience=self._patience,
            prefix=Keys(self.namespace).prefix(),
            durability=self._durability,
        )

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
        """A client for the mesh ``namespace`` at ``url``; nothing is sent before ``async with`` or `open`.

        Without ``url``, the first of ``$STREAMMESH_REDIS_URL``, ``$STREAMMESH_REDIS_URL_FILE`` and ``$REDIS_URL`` is
        used. If none is set, an embedded server starts in ``.streammesh`` with a warning; ``STREAMMESH_EMBEDDED=0``
        raises ConfigError instead. ``shards`` is fixed when the
        mesh is created (1 unless given; on a cluster at least two for each primary). ``patience`` is how many seconds a
        call is repeated while the server is away. ``unsafe`` accepts a server that may evict keys, and so lose work.

        ``durability`` says where a write has to be before its call returns (also ``?durability=…`` in the URL):
        `primary` as the server's settings say; `replica` on one replica; `replicas:2` on two, which has to be all of
        them for no failover to lose it; `disk` on the disk; `disk:1` there and on that of a replica. A call that cannot
        be confirmed within a second raises Unconfirmed, and is written all the same.

        ``tracing`` makes spans for OpenTelemetry (extra `otel`), also of an agent that serves on this mesh;
        ``STREAMMESH_TRACING=1`` says the same for a process.

        ``credential_provider`` is a redis-py credential provider for IAM or Entra ID tokens. It replaces the password
        in the URL. ``?credential_provider=myapp.auth:provider`` in the URL does the same, also for the command line.
        """
        settings = from_env()
        made = cls(
            with_provider(settings.server(url), credential_provider),
            namespace or settings.namespace,
            shards=shards,
            patience=patience and seconds(patience, "patience"),
            name=name,
            unsafe=switch(unsafe, "unsafe") or settings.unsafe,
            durability=durability,
            tracing=switch(tracing or False, "tracing") or settings.tracing,
        )
        made._implied = settings.implied and not url
        return made

    __reduce__ = uncopied

    async def open(self) -> Self:
        """Connect, check the server, and create the mesh if it is new. After `close` it may be opened once more.

        Raises StoreUnavailable, ServerUnfit (too old, evicting, a replica), MeshMismatch (another layout or shard
        count); then nothing is left open. Raises ConfigError if it is open already, unless it was opened in an event
        loop that has ended, or before a fork: then it is opened here.
        """
        if in_workflow():
            raise ConfigError(
                "a workflow cannot use a client of its own: it would do so again in each replay; use run.call(…) and "
                "the other verbs of run, or do it in run.step(…)"
            )
        home = self.store.home
        if self._opened and (home is None or not home.gone):
            if home is not None:
                home.check()
            self._check_whose("opened")
            raise ConfigError("the mesh is open already; use one `async with` for each Mesh")
        if home is not None or self.store.closed:
            self._begin()
        self._opened = True
        try:
            return await self._open()
        except BaseException:
            await self.close()
            raise

    async def _open(self) -> Self:
        if self._embedded:
            if self._implied and not await in_own_thread(self._embedded.alive):
                _log.warning(
                    "no server was named: one is started in %s, which no other folder shares; name yours by "
                    "STREAMMESH_REDIS_URL=redis://… or Mesh.connect(url), and let STREAMMESH_EMBEDDED=0 refuse this",
                    self._embedded.folder,
                )
            await in_own_thread(self._embedded.start)
            # Only now it is known whether that server has a password.
            self.url = self._embedded.url
            self.store.servers.use(self.url)
        await self.store.judge(unsafe=self._unsafe, looking=self._looking)
        self.keys, self.store.movable = await self._find_mesh()
        if not self._looking:
            await self.store.confirmations.able(self.store.confirmations.own)
        self.replies = Replies(self.store, self.keys)
        self.boundaries = FlowLimits()
        spans, sent = self.spans, (self.store, self.keys, self.replies, self.boundaries)
        self.queue = TracedTasks(spans, *sent) if spans else Tasks(*sent)
        self.registry = Registry(self.store, self.keys)
        self.roster = Roster(self.store, self.keys)
        runs = (self.store, self.keys, self.boundaries)
        self.journal = TracedJournal(spans, *runs) if spans else Journal(*runs)
        for name in _made_later():
            vars(self).pop(name, None)
        return self

    # -- services that are made, and imported, at their first use: most scripts use none of them

    @cached_property
    def timers(self) -> Timers:
        """Delayed tasks, retries and other timers."""
        from streammesh.scheduling.timers import Timers

        return Timers(self.store, self.keys)

    @cached_property
    def dead(self) -> DeadLetters:
        """The dead letters."""
        from streammesh.tasks.dead_letters import DeadLetters

        return DeadLetters(self.store, self.keys)

    @cached_property
    def bulk(self) -> BulkActs:
        """Acts on many tasks at once."""
        from streammesh.tasks.bulk_acts import BulkActs

        return BulkActs(self.store, self.keys)

    @cached_property
    def messages(self) -> Messages:
        """Messages and requests to agents."""
        from streammesh.messaging.messages import Messages

        return Messages(self.store, self.keys, self.replies, self.boundaries)

    @cached_property
    def topics(self) -> Topics:
        """Topics and their subscribers."""
        from streammesh.messaging.topics import Topics

        return Topics(self.store, self.keys, self.messages)

    @cached_property
    def auctions(self) -> Auctions:
        """The auctions."""
        from streammesh.auctions.auctions import Auctions

        return Auctions(self.store, self.keys, self.replies, self.queue, self.registry)

    @cached_property
    def votes(self) -> Votes:
        """The votes."""
        from streammesh.voting.votes import Votes

        return Votes(self.store, self.keys, self.replies, self.registry)

    @cached_property
    def edges(self) -> PeerStats:
        """How fast and how often each agent has answered this client."""
        from streammesh.routing.peer_stats import PeerStats

        return PeerStats()

    @cached_property
    def asking(self) -> Router:
        """Chooses the agent for a request or a task."""
        from streammesh.routing.router import Router

        return Router(self.roster, self.messages, self.edges)

    @cached_property
    def status(self) -> MeshOverview:
        """The numbers of the mesh."""
        from streammesh.inspection.overview import MeshOverview

        return MeshOverview(self.store, self.keys)

    @cached_property
    def inbox(self) -> Inbox:
        """Questions that wait for people."""
        from streammesh.runs.inbox import Inbox

        return Inbox(self.store, self.keys, self.journal)

    @cached_property
    def tasklist(self) -> TaskListing:
        """Lists of tasks."""
        from streammesh.inspection.task_listing import TaskListing

        return TaskListing(self.store, self.keys)

    @cached_property
    def runlist(self) -> RunListing:
        """Lists of runs."""
        from streammesh.inspection.run_listing import RunListing

        return RunListing(self.store, self.keys)

    @cached_property
    def schedules(self) -> Schedules:
        """The schedules."""
        from streammesh.scheduling.schedules import Schedules

        return Schedules(self.store, self.keys)

    @cached_property
    def limits(self) -> Limits:
        """The limits."""
        from streammesh.limits.limit_store import Limits

        return Limits(self.store, self.keys)

    def _make_services(self) -> None:
        """Make all of them now, as an agent does: it has to drain also after an upgrade of the package on the disk."""
        for name in _made_later():
            getattr(self, name)

    # -- opening and closing

    async def _find_mesh(self) -> tuple[Keys, bool]:
        """Create the mesh if it is new; returns its keys, and whether its clock may be moved. Raises MeshMismatch."""
        keys = Keys(self.namespace)
        if self._looking:
            said = await self.store.command("HMGET", keys.meta, "layout", "shards", "clock", "tags")
            layout, shards, clock, tags = said if said[0] else (str(LAYOUT), "1", None, None)
        else:
            found = await create_mesh(self.store, keys, self._shards or self._usual_shards())
            _, layout, shards, clock, tags, self.created_at = found
        if layout in ("1", IN_PROGRESS):
            problem = "has key layout 1, from an earlier release" if layout == "1" else "is only partly migrated"
            raise MeshMismatch(
                f"mesh {self.namespace!r} {problem}. Stop its agents and clients, then run "
                f"`streammesh migrate --namespace {self.namespace}` against the same Redis"
            )
        if layout != str(LAYOUT):
            cure = (
                "upgrade streammesh"
                if layout.isdecimal() and len(layout) < 10 and int(layout) > LAYOUT
                else "use another namespace, or delete the keys of this one"
            )
            raise MeshMismatch(
                f"mesh {self.namespace!r} has layout {layout!r} (in {keys.meta}), this version knows {LAYOUT}: {cure}"
            )
        if not 1 <= whole(shards) <= MOST_SHARDS:
            raise MeshMismatch(
                f"the field shards of {keys.meta} is {shards!r}, which is not usable: expected 1 to {MOST_SHARDS}; "
                f"correct it: redis-cli HSET '{keys.meta}' shards …"
            )
        if self._shards is not None and int(shards) != self._shards:
            raise MeshMismatch(
                f"mesh {self.namespace!r} was created with {shards} shards, not {self._shards}; leave shards= out, or "
                "use another namespace"
            )
        if int(shards) > 1 and tags != " ".join(shard_tags(self.namespace, int(shards))):
            raise MeshMismatch(
                f"the {shards} shards of mesh {self.namespace!r} have the hash tags {tags or None!r} (in {keys.meta}): "
                "an earlier version wrote it, whose keys this one would not find; let that version finish its work, or "
                "use another namespace"
            )
        return Keys(self.namespace, int(shards)), clock == "movable"

    def _usual_shards(self) -> int:
        """The number of shards of a new mesh: 1, and on several primaries at least two for each, so that one more
        primary can take over some."""
        primaries = len(self.store.servers.all())
        return 1 if primaries == 1 else next((count for count in CLUSTERED if count >= 2 * primaries), CLUSTERED[-1])

    async def close(self) -> None:
        """Drain the agents that run on it, and close the connections; an embedded server is stopped when no other
        client uses it.

        Raises ConfigError in a handler of such an agent.
        """
        home = self.store.home
        if home is None or not home.gone:
            self._check_whose("closed")
        if home is not None and home.gone:
            # Connections of the parent process, or of a loop that has ended: they are not closed here.
            self._opened = False
            await self.store.close()
            return
        if home is not None:
            home.check()
        try:
            while agents := [*self.at_work]:
                for agent in agents:
                    agent.stop()
                await agents[0].ended.wait()
        finally:
            await self._disconnect()

    async def _disconnect(self) -> None:
        self._opened = False
        if "replies" in self.__dict__:
            await self.replies.close()
        if "roster" in self.__dict__:
            await self.roster.close()
        await self.store.close()
        if self._embedded:
            await in_own_thread(self._embedded.release)

    def _check_whose(self, done: str) -> None:
        if self.at_work and agent_loop.get() is not None:
            raise ConfigError(
                f"this mesh is the agent's own, and cannot be {done} by a handler: use it as it is (await "
                "ctx.mesh.enqueue(…)), and leave `async with` and close() out; for a client of your own there is "
                "Mesh.connect(…)"
            )

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Called for a service before `open` has made it."""
            if name in _ROOMS:
                raise ConfigError("the mesh is not open; use `async with Mesh.connect(…) as mesh:`")
            raise AttributeError(f"a Mesh has no {name!r}")

    def __repr__(self) -> str:
        return f"Mesh({self.namespace!r} at {self.store.where})"


def _made_later() -> list[str]:
    return [name for name, member in vars(Services).items() if isinstance(member, cached_property)]


def _unlock_services() -> None:
    """In a fork: on Python 3.11 a `cached_property` has a lock, and the thread that held it is not there."""
    for name in _made_later():
        if hasattr(service := getattr(Services, name), "lock"):
            service.lock = threading.RLock()


os.register_at_fork(after_in_child=_unlock_services)
