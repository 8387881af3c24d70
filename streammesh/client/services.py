"""The base class of `Mesh`. It connects to Redis, validates the mesh and creates the services."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self

from streammesh.client.default_clients import default_clients
from streammesh.client.otel_spans import Spans, TracedJournal, TracedTasks
from streammesh.client.persistence_check import check_persistence
from streammesh.client.settings import from_env
from streammesh.client.storage_url import open_storage
from streammesh.client.testing_hooks import TestingHooks
from streammesh.client.under_test import in_test
from streammesh.errors import ConfigError, MeshMismatch
from streammesh.migration import IN_PROGRESS
from streammesh.posix_features import register_at_fork
from streammesh.registry.registry import Registry
from streammesh.registry.roster import Roster
from streammesh.runs.run_store import Journal
from streammesh.runtime.protected_tasks import agent_loop, in_workflow
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.credentials import CredentialProvider, with_provider
from streammesh.store.embedded import Embedded
from streammesh.store.fork_and_loop_guard import uncopied
from streammesh.store.lenient_replies import whole
from streammesh.store.patience import DEFAULT_PATIENCE, DefaultPatience
from streammesh.store.reply_listener import Replies
from streammesh.store.store import Store
from streammesh.tasks.queue import Tasks
from streammesh.text.commands import command_line, redis_line
from streammesh.text.printable import logger
from streammesh.wire.hash_slots import shard_tags
from streammesh.wire.keys import Keys
from streammesh.wire.keyword_options import check_keywords
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import seconds, switch
from streammesh.wire.runaway_limits import FlowLimits

if TYPE_CHECKING:
    from streammesh.auctions.auctions import Auctions
    from streammesh.inspection.overview import MeshOverview
    from streammesh.inspection.runs.run_listing import RunListing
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


_log = logger("streammesh.mesh")

#: The services that `Services.open` creates.
_EAGER_SERVICES = frozenset(("keys", "replies", "queue", "registry", "roster", "journal"))

#: The version of the key layout that this code uses.
LAYOUT = 2
MAX_SHARDS = 1024
#: Default shard counts on a cluster. They divide evenly among common numbers of primaries.
CLUSTER_SHARD_COUNTS = (6, 12, 24)


async def create_mesh(store: Store, keys: Keys, shards: int, *, checked: bool) -> list[str]:
    """Create the mesh if it does not exist, and return the reply of the `mesh_open` script.

    ``checked`` records that the mesh has passed `check_persistence`.
    """
    tags = " ".join(shard_tags(keys.namespace, shards))
    args = [LAYOUT, shards, tags, "checked" if checked else ""]
    reply: list[str] = await store.run("mesh_open", [keys.prefix()], args)
    return reply


class RunningAgent(Protocol):
    """An agent that runs on this client. ``ended`` is set once it has shut down."""

    ended: asyncio.Event

    def stop(self) -> None: ...

    def parameters(self, kind: str, name: str) -> Collection[str]: ...


class Services:
    """The connections of a client and the services that share them. Call `open` before use."""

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
        storage: str | None = None,
    ) -> None:
        self.namespace = check_name(namespace, "namespace")
        self._configured_url = url
        if shards is not None and shards not in range(1, MAX_SHARDS + 1):
            raise ConfigError(f"shards must be an integer from 1 to {MAX_SHARDS}, got {shards!r}")
        self._shards = None if shards is None else int(shards)
        #: The stored creation time of the mesh. If it changes, Redis has lost the mesh.
        self.created_at = ""
        #: Whether the mesh has passed `check_persistence`.
        self._persistence_checked = False
        self._unsafe = switch(unsafe, "unsafe")
        #: A read-only client creates nothing and needs only read permissions.
        self._looking = looking
        self._name = name
        self._patience = patience
        self._durability = durability
        self._external = open_storage(storage, self.namespace) if storage else None
        #: None if tracing is disabled.
        self.spans = Spans() if tracing else None
        self._opened = False
        self._implied = self._starts_embedded = False
        self._embedded = Embedded.at(url) if url.startswith("embedded://") else None
        self._create_store()

    def _check_keywords(self, keywords: str, kind: str, name: str) -> None:
        """Raise InvalidPayload if an agent on this client knows that one of the ``keywords`` is a parameter."""
        # A sync client calls this from another thread.
        for agent in tuple(self.at_work) if keywords else ():
            check_keywords(keywords, agent.parameters(kind, name), name.partition("@")[0])

    def _create_store(self) -> None:
        """Create the store, discarding the connections and agents of an earlier process or event loop."""
        #: The agents that run on this client.
        self.at_work: set[RunningAgent] = set()
        self.testing_hooks = TestingHooks()
        # Reuse the resolved directory, because a forked child may have changed its working directory.
        self._embedded = self._embedded and Embedded(self._embedded.folder, port=self._embedded.port)
        self.url = self._embedded.url if self._embedded else self._configured_url
        self.store = Store(
            self.url,
            name=self._name,
            patience=self._patience,
            prefix=Keys(self.namespace).prefix(),
            durability=self._durability,
        )
        if self._external:
            from streammesh.store.storage.guarded_storage import GuardedStorage

            self.store.external = GuardedStorage(
                self._external, self.store, read_only=self._looking, embedded=self._embedded is not None
            )

    @classmethod
    def connect(
        cls,
        url: str | None = None,
        *,
        namespace: str | None = None,
        shards: int | None = None,
        patience: float | None = DEFAULT_PATIENCE,
        name: str = "streammesh",
        unsafe: bool = False,
        durability: str | None = None,
        tracing: bool = False,
        credential_provider: CredentialProvider | None = None,
        storage: str | None = None,
    ) -> Self:
        """Create a client. It connects when you enter ``async with`` or call `open`.

        - ``url``: The Redis URL. The default is the first of ``$STREAMMESH_REDIS_URL``, ``$STREAMMESH_REDIS_URL_FILE``
          and ``$REDIS_URL`` that is set. If none is set, the client joins the ``streammesh dev`` that runs in the
          working directory, or raises `ConfigError`. In tests and with ``STREAMMESH_EMBEDDED=1``, it starts a server.
        - ``namespace``: The name of the mesh. The default is ``$STREAMMESH_NAMESPACE``, or ``"mesh"``.
        - ``shards``: The number of shards, which is fixed when the mesh is created. The default is 1, or at least two
          per primary on a cluster.
        - ``patience``: How many seconds to retry a call while Redis is unavailable. None retries indefinitely.
          If you omit it, the 10 seconds apply to the whole outage, and later calls fail quickly until Redis answers.
        - ``name``: The client name that Redis shows for the connections.
        - ``unsafe``: Accept a server that may evict keys or has no append-only file, which can lose work.
        - ``tracing``: Create OpenTelemetry spans, including for agents that run on this client. Requires the ``otel``
          extra. ``STREAMMESH_TRACING=1`` enables it for the whole process.
        - ``credential_provider``: A redis-py credential provider, for IAM or Entra ID tokens. It replaces the password
          in the URL. ``?credential_provider=myapp.auth:provider`` in the URL does the same, also for the CLI.
        - ``storage``: The URL of the external storage for large values and archived runs, such as
          ``postgresql://app@db/shop``, ``file:///var/lib/streammesh`` or ``s3://bucket/prefix``. The default is
          ``$STREAMMESH_STORAGE_URL``, except for a ``memory://`` mesh.

        By default, calls, steps and results wait for the replicas that are up. ``durability`` replaces that with a
        fixed level. You can also set it in the URL, with ``?durability=…``.

        - ``"primary"``: On the primary, subject to its persistence settings.
        - ``"replica"``: On one replica.
        - ``"replicas:2"``: On two replicas. To survive every failover, a write must reach all replicas.
        - ``"majority:2"``: On two replicas, or on one if the other has been missing for five seconds.
        - ``"disk"``: On the primary's disk.
        - ``"disk:1"``: On the disks of the primary and one replica.

        If a write misses a level for one second, the call raises `Unconfirmed`. The write is not rolled back.
        With ``unconfirmed=wait`` in the URL, the call waits for ``patience`` seconds more. Handlers, steps and results
        then also wait until the writes that led to them are confirmed.
        """
        settings = from_env()
        mesh = cls(
            with_provider(settings.server(url), credential_provider),
            namespace or settings.namespace,
            shards=shards,
            patience=patience if isinstance(patience, DefaultPatience) else patience and seconds(patience, "patience"),
            name=name,
            unsafe=switch(unsafe, "unsafe") or settings.unsafe,
            durability=durability,
            tracing=switch(tracing or False, "tracing") or settings.tracing,
            storage=storage or settings.storage_for(settings.server(url)),
        )
        mesh._implied, mesh._starts_embedded = settings.implied and not url, settings.starts_embedded
        if not (url or namespace):  # Under test, the options that describe the application's servers are dropped.
            default_clients[mesh] = partial(cls.connect, patience=patience, name=name, unsafe=unsafe, tracing=tracing)
        return mesh

    def _is_held_open(self) -> bool:
        guard = self.store.process_guard
        return self._opened and not (guard and guard.gone)

    def _drop_connection(self) -> None:
        """Do nothing, because an async client never connects by itself."""

    __reduce__ = uncopied

    async def open(self) -> Self:
        """Connect to Redis, check the server and create the mesh if needed. A closed client can be reopened.

        Raises:

        - `StoreUnavailable` if Redis cannot be reached.
        - `ConfigError` if there is neither a URL nor a running ``streammesh dev``.
        - `ServerUnfit` if the server is too old, may evict keys, is a replica, or would lose work in a crash.
        - `MeshMismatch` if the mesh has a different key layout or shard count.
        - `ConfigError` if the client is already open. A client that was opened before a fork, or in an event loop that
          has ended, is reopened instead.

        A failed connection attempt leaves no connections open.
        """
        if in_workflow():
            raise ConfigError(
                "workflow code cannot open a Mesh, because every replay would repeat its calls; use the methods of "
                "run, such as run.call(…), or open the Mesh inside run.step(…)"
            )
        guard = self.store.process_guard
        if self._opened and (guard is None or not guard.gone):
            if guard is not None:
                guard.check()
            self._reject_in_handler("opened")
            raise ConfigError("the mesh is already open; use one `async with` per Mesh")
        if guard is not None or self.store.closed:
            self._create_store()
        self._opened = True
        try:
            return await self._open()
        except BaseException:
            await self.close()
            raise

    async def _open(self) -> Self:
        if self._embedded:
            if self._implied and not (self._starts_embedded or in_test()):
                await in_own_thread(self._embedded.require_in_use)
            elif self._implied and not await in_own_thread(self._embedded.alive):
                _log.warning(
                    "no Redis URL is configured; starting an embedded server in %s for this directory only. Set "
                    "STREAMMESH_REDIS_URL or pass a URL to Mesh.connect(). STREAMMESH_EMBEDDED=0 makes this an error",
                    self._embedded.folder,
                )
            await in_own_thread(partial(self._embedded.start, looking=self._looking))
            # The embedded server's password is known only after it has started.
            self.url = self._embedded.url
            self.store.servers.use(self.url)
        await self.store.check_servers(unsafe=self._unsafe, looking=self._looking)
        chose_level = self._durability or self.store.servers.connections.durability
        if not (self._looking or self._unsafe or chose_level):
            self._persistence_checked = await check_persistence(self.store, Keys(self.namespace))
        self.keys, self.store.movable = await self._find_mesh()
        if not self._looking:
            await self.store.confirmations.effective_level(self.store.confirmations.default)
        self.replies = Replies(self.store, self.keys)
        self.boundaries = FlowLimits()
        spans, task_args = self.spans, (self.store, self.keys, self.replies, self.boundaries)
        self.queue = TracedTasks(spans, *task_args) if spans else Tasks(*task_args)
        self.registry = Registry(self.store, self.keys)
        self.roster = Roster(self.store, self.keys)
        run_args = (self.store, self.keys, self.boundaries)
        self.journal = TracedJournal(spans, *run_args) if spans else Journal(*run_args)
        for name in _lazy_services():
            vars(self).pop(name, None)
        return self

    # -- services that are imported and created on first use, because most scripts need none of them

    @cached_property
    def timers(self) -> Timers:
        """Delayed tasks, retries and other timers."""
        from streammesh.scheduling.timers import Timers

        return Timers(self.store, self.keys)

    @cached_property
    def dead(self) -> DeadLetters:
        """The dead-letter queue."""
        from streammesh.tasks.dead_letters import DeadLetters

        return DeadLetters(self.store, self.keys)

    @cached_property
    def bulk(self) -> BulkActs:
        """Bulk operations on tasks and dead letters."""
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
        """Task auctions."""
        from streammesh.auctions.auctions import Auctions

        return Auctions(self.store, self.keys, self.replies, self.queue, self.registry)

    @cached_property
    def votes(self) -> Votes:
        """Votes and scatter-gather requests."""
        from streammesh.voting.votes import Votes

        return Votes(self.store, self.keys, self.replies, self.registry, self.boundaries)

    @cached_property
    def edges(self) -> PeerStats:
        """The latency and reply rate of each agent, as observed by this client."""
        from streammesh.routing.peer_stats import PeerStats

        return PeerStats()

    @cached_property
    def asking(self) -> Router:
        """The router that selects an agent for a request or task."""
        from streammesh.routing.router import Router

        return Router(self.roster, self.messages, self.edges)

    @cached_property
    def status(self) -> MeshOverview:
        """Metrics and an overview of the mesh."""
        from streammesh.inspection.overview import MeshOverview

        return MeshOverview(self.store, self.keys)

    @cached_property
    def inbox(self) -> Inbox:
        """Human-in-the-loop questions that are waiting for an answer."""
        from streammesh.runs.inbox import Inbox

        return Inbox(self.store, self.keys, self.journal)

    @cached_property
    def tasklist(self) -> TaskListing:
        """Task search and listing."""
        from streammesh.inspection.task_listing import TaskListing

        return TaskListing(self.store, self.keys)

    @cached_property
    def runlist(self) -> RunListing:
        """Run search and listing."""
        from streammesh.inspection.runs.run_listing import RunListing

        return RunListing(self.store, self.keys)

    @cached_property
    def schedules(self) -> Schedules:
        """Cron and interval schedules."""
        from streammesh.scheduling.schedules import Schedules

        return Schedules(self.store, self.keys)

    @cached_property
    def limits(self) -> Limits:
        """Concurrency and rate limits."""
        from streammesh.limits.limit_store import Limits

        return Limits(self.store, self.keys)

    def _make_services(self) -> None:
        """Import all services now, so that an agent can still drain after the package is upgraded on disk."""
        for name in _lazy_services():
            getattr(self, name)

    # -- opening and closing

    async def _find_mesh(self) -> tuple[Keys, bool]:
        """Create the mesh if needed. Return its keys and whether tests may move its clock. Raises MeshMismatch."""
        keys = Keys(self.namespace)
        if self._looking:
            fields = await self.store.command("HMGET", keys.meta, "layout", "shards", "clock", "tags")
            layout, shards, clock, tags = fields if fields[0] else (str(LAYOUT), "1", None, None)
        else:
            wanted = self._shards or self._default_shards()
            found = await create_mesh(self.store, keys, wanted, checked=self._persistence_checked)
            _, layout, shards, clock, tags, self.created_at = found
        if layout in ("1", IN_PROGRESS):
            problem = "has key layout 1, from an earlier release" if layout == "1" else "is only partly migrated"
            raise MeshMismatch(
                f"mesh {self.namespace!r} {problem}. Stop its agents and clients, then run "
                f"`{command_line('migrate', mesh=self.namespace)}` against the same Redis"
            )
        if layout != str(LAYOUT):
            hint = (
                "upgrade streammesh"
                if layout.isdecimal() and len(layout) < 10 and int(layout) > LAYOUT
                else "use another namespace, or delete this namespace's keys"
            )
            raise MeshMismatch(
                f"mesh {self.namespace!r} stores its data in key layout {layout!r} (recorded in {keys.meta}), but this "
                f"version of streammesh needs layout {LAYOUT}; {hint}"
            )
        if not 1 <= whole(shards) <= MAX_SHARDS:
            raise MeshMismatch(
                f"the shards field of the Redis key {keys.meta} must be from 1 to {MAX_SHARDS}, got {shards!r}; "
                f"restore the mesh's number of shards with: {redis_line('HSET', keys.meta, 'shards', 'NUMBER')}"
            )
        if self._shards is not None and int(shards) != self._shards:
            raise MeshMismatch(
                f"mesh {self.namespace!r} was created with {shards} shards, not {self._shards}; omit shards= or "
                "use another namespace"
            )
        if int(shards) > 1 and tags != " ".join(shard_tags(self.namespace, int(shards))):
            raise MeshMismatch(
                f"mesh {self.namespace!r} was created by an earlier version of streammesh, which used other Redis "
                f"key names for its {shards} shards. Finish the mesh's work with that version, or use another namespace"
            )
        return Keys(self.namespace, int(shards)), clock == "movable"

    def _default_shards(self) -> int:
        """Return the shard count for a new mesh. A cluster gets at least two per primary, so that it can grow."""
        primaries = len(self.store.servers.all())
        return (
            1
            if primaries == 1
            else next((count for count in CLUSTER_SHARD_COUNTS if count >= 2 * primaries), CLUSTER_SHARD_COUNTS[-1])
        )

    async def close(self) -> None:
        """Drain the agents that run on this client, then close its connections.

        An embedded server stops when its last client closes. Raises `ConfigError` if called from a handler of one of
        those agents.
        """
        guard = self.store.process_guard
        if guard is None or not guard.gone:
            self._reject_in_handler("closed")
        if guard is not None and guard.gone:
            # The connections belong to the parent process or to a finished event loop, so they are only discarded.
            self._opened = False
            await self.store.close()
            return
        if guard is not None:
            guard.check()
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
        if self._external:
            await self._external.close()
        await self.store.close()
        if self._embedded:
            await in_own_thread(self._embedded.release)

    def _reject_in_handler(self, action: str) -> None:
        if self.at_work and agent_loop.get() is not None:
            raise ConfigError(
                f"this client belongs to the agent and cannot be {action} by a handler. Use the client directly, as "
                "in `await ctx.mesh.enqueue(…)`, without `async with` or close(). For a separate client, use "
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
            """Raise a helpful error if a service is used before `open`."""
            if name in _EAGER_SERVICES:
                raise ConfigError("the mesh is not open; use `async with Mesh.connect(…) as mesh:`")
            raise AttributeError(f"'Mesh' object has no attribute {name!r}")

    def __repr__(self) -> str:
        return f"Mesh({self.namespace!r} at {self.store.where})"


def _lazy_services() -> list[str]:
    return [name for name, member in vars(Services).items() if isinstance(member, cached_property)]


def _unlock_services() -> None:
    """Replace the locks that `cached_property` has on Python 3.11. A thread lost in the fork may have held them."""
    for name in _lazy_services():
        if hasattr(service := getattr(Services, name), "lock"):
            service.lock = threading.RLock()


register_at_fork(after_in_child=_unlock_services)
