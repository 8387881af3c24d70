"""A running agent on a mesh: from joining the registry to leaving it.

Its loops are supervised, and each starts again when it fails: one claim loop per shard, one that sweeps and fires due
timers, one that reads control and broadcast; beside them the heartbeat's thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from streammesh.agent import shutdown
from streammesh.agent.agent_card import AgentCard
from streammesh.agent.assembly import Declared, Parts, assemble
from streammesh.agent.claiming.claimed_entry import Claim, StopReason, TaskClaim
from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.slots import Slots
from streammesh.agent.collaboration.builtin_messages import BUILTIN
from streammesh.agent.live_declarations import LiveDeclarations
from streammesh.agent.liveness.heartbeat import Renewal
from streammesh.agent.supervisor import run_supervised
from streammesh.client.mesh import Mesh
from streammesh.client.services import create_mesh
from streammesh.errors import ConfigError, MeshError
from streammesh.handlers.lifespan import StoppedOpening, opened
from streammesh.registry.registry import Beat
from streammesh.runs.workflow import shapes
from streammesh.runtime import forced_exit, host_exit, host_loop
from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S
from streammesh.runtime.protected_tasks import agent_loop, listed, run_to_completion, unlisted
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.reply_listener import ended
from streammesh.wire.error_text import exc_info

__all__ = [
    "AgentRuntime",
]


_log = logging.getLogger("streammesh.agent")


class AgentRuntime:
    """The work of one process for an agent. ``id`` is '' and ``parts`` are not there before it has joined."""

    def __init__(self, mesh: Mesh, declared: Declared) -> None:
        self._mesh = mesh
        self._declared = declared
        self._stop = asyncio.Event()
        #: Set when it needs its mesh no longer.
        self.ended = asyncio.Event()
        #: Set when the registry did not know this agent any more.
        self._missed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        #: Done when the lifespans should have closed long ago.
        self._overdue: asyncio.Future[None] = self._loop.create_future()
        #: Whether it has left in order, and only its lifespans are still to close.
        self._served = False
        self.joined: Parts | None = None

    @property
    def parts(self) -> Parts:
        """Its parts, once it has joined."""
        assert self.joined is not None, "it has not joined"
        return self.joined

    @property
    def id(self) -> str:
        """Its id, once it has joined."""
        return self.joined.id if self.joined else ""

    # -- from start to end

    async def serve(self, *, burst: bool) -> None:
        """Join, work until `stop` (with ``burst``: until nothing waits), drain, leave. A cancellation is a `stop` too,
        and raised when the agent has left."""
        host_loop.protect(self._loop)
        forced_exit.keep_threads(self._loop)
        try:
            with host_exit.serving(self._declared.name, self._declared.grace, self.stop):
                host_loop.defer_exits(self._loop)
                await self._serve_to_the_end(burst=burst)
        finally:
            host_loop.restore_exits(self._loop)

    async def _serve_to_the_end(self, *, burst: bool) -> None:
        self._mesh._make_services()
        # In a task of its own: anyio cancels the caller again and again, and the agent would end in the middle of that.
        work = unlisted(self._join_and_serve(burst=burst))
        self._mesh.at_work.add(self)
        try:
            await self._end_of(work)
        except asyncio.CancelledError:
            await run_to_completion(self._end(work))
            raise
        finally:
            self._mesh.at_work.discard(self)
            self.ended.set()
        if work.done():
            self._raise_from(work)

    def _raise_from(self, work: asyncio.Task[None]) -> None:
        """Raise the error of ``work``. Nobody here has cancelled it: a cancellation comes out of a lifespan."""
        try:
            work.result()
        except asyncio.CancelledError as error:
            said = f"a lifespan of agent {self._declared.name} has let out a cancellation that nobody asked for"
            if not self._served:
                cure = "its traceback shows the call: check the address and the state of the service that it opens"
                raise RuntimeError(f"{said}, as a library does whose connection has failed; {cure}") from error
            _log.warning("%s, while it closed", said, exc_info=exc_info(error))

    async def _end_of(self, work: asyncio.Task[None]) -> None:
        """Wait for the end of ``work``. Where a lifespan goes on though it is cancelled, nobody waits for it."""
        stopping, first = unlisted(self._stop.wait()), asyncio.FIRST_COMPLETED
        try:
            ends: set[asyncio.Future[Any]] = {work, self._overdue, stopping}
            await asyncio.wait(ends, return_when=first)
            if self.joined is None:
                # It was stopped while its lifespans opened; those that are open close now.
                self._give_up_later()
            await asyncio.wait({work, self._overdue}, return_when=first)
        finally:
            stopping.cancel()
        if not work.done():
            _log.error("agent=%s a lifespan goes on though it was cancelled, and is left behind", self._declared.name)
            listed(work)

    async def _end(self, work: asyncio.Task[None]) -> None:
        """End ``work``: in order, once it has joined."""
        if self.joined is None:
            work.cancel()
        self.stop()
        await self._end_of(work)
        error = None if work.cancelled() or not work.done() else work.exception()
        if error is not None and not self._mesh.store.closed:
            raise error

    async def _join_and_serve(self, *, burst: bool) -> None:
        token = agent_loop.set(self._loop)
        self._mesh.replies.serve(True)
        try:
            declared = self._declared
            async with opened(declared.lifespans, self._mesh, self._stop, declared.grace) as resources:
                resources.check(declared.handlers.values())
                listeners, voters, bids, predicates = (
                    {name: resources.filled(function) for name, function in functions.items()}
                    for functions in (declared.listeners, declared.voters, declared.bids, declared.predicates)
                )
                self._declared = replace(
                    declared,
                    resources=resources,
                    listeners=listeners,
                    voters=voters,
                    bids=bids,
                    predicates=predicates,
                    around=declared.around.filled(resources.filled),
                )
                try:
                    await self._serve_apart(burst=burst)
                    self._served = True
                finally:
                    self._give_up_later()
        except StoppedOpening:
            _log.warning("agent=%s stopped before its lifespans were open", self._declared.name)
        finally:
            self._mesh.replies.serve(False)
            if self._mesh.store.closed:
                # Calls that ran when the mesh was closed may have begun to wait again.
                await self._mesh.replies.close()
            agent_loop.reset(token)

    async def _serve_apart(self, *, burst: bool) -> None:
        """Serve in a task of its own. Where a task fails that a lifespan has begun, its group cancels this one, by
        anyio again and again: then the agent drains, and the lifespan gets the cancellation."""
        serving = unlisted(self._serve(burst=burst))

        async def drain() -> None:
            if self.joined is None:
                serving.cancel()
            self.stop()
            await asyncio.wait({serving})

        try:
            await asyncio.wait({serving})
        except asyncio.CancelledError:
            if not self._stop.is_set():
                _log.error("agent=%s a lifespan ends early: a task of its group has failed", self._declared.name)
            await run_to_completion(drain())
            if not serving.cancelled() and (error := serving.exception()):
                _log.error("agent=%s did not end in order", self._declared.name, exc_info=exc_info(error))
            raise
        serving.result()

    def _give_up_later(self) -> None:
        """The lifespans close now, and are cancelled when their time is over: a second later nobody waits for them."""

        def give_up() -> None:
            if not self._overdue.done():
                self._overdue.set_result(None)

        self._loop.call_later(max(1.0, self._declared.grace) + CANCEL_TIMEOUT_S, give_up)

    async def _serve(self, *, burst: bool) -> None:
        mesh, declared = self._mesh, self._declared
        await mesh.store.check_rights(mesh.keys.prefix())
        await self._check_rq()
        slots = Slots(declared.slots)
        #: Types that others may send; messages of votes and auctions come from scripts.
        types = " ".join(sorted({*BUILTIN, *declared.listeners}))
        workflows, topics = (" ".join(sorted(names)) for names in (declared.workflows, declared.voters))
        said: dict[str, str | int] = {"slots": slots.count, "types": types, "workflows": workflows, "topics": topics}
        said["schedules"], said["shapes"] = " ".join(sorted(declared.schedules)), shapes(declared.workflows.values())
        card = self.card = AgentCard(declared.name, declared.lease, declared.handlers, slots, said)
        id, now = await mesh.registry.join(card.now())
        parts = assemble(mesh, id, ServerClock(now), declared, card, self._obey, self._on_beat)
        try:
            await self._open(parts)
        except ConfigError:
            await shutdown.leave(mesh, parts, card.now(), declared.lease)
            raise
        self.joined = parts
        self._watch_for_recycling(parts)
        card.state = "ready"
        parts.heartbeat.start()
        offered = ",".join(declared.handlers), ",".join(declared.workflows)
        _log.info("agent=%s ready capabilities=%s workflows=%s slots=%d", id, *offered, slots.count)
        claiming = {
            one: [
                unlisted(run_supervised(id, "claim", partial(one.loop, shard), card.claim_failed))
                for shard in range(mesh.keys.shards)
            ]
            for one in parts.claimers
        }
        others = [unlisted(self._supervised(name, loop)) for name, loop in self._loops(parts).items()]
        others.append(unlisted(self._closed()))
        try:
            await (self._until_idle(parts) if burst else self._stop.wait())
        finally:
            card.state = "draining"
            parts.beat_now.set()
            try:
                await shutdown.drain(mesh, parts, claiming, declared.grace, declared.lease)
                with contextlib.suppress(TimeoutError):
                    # One of them calls the functions that watch the members, and their code may swallow a cancellation.
                    await asyncio.wait_for(ended(others), 5.0)
                for other in others:
                    listed(other)
                mesh.roster.unfollow()
            finally:
                # Also if this is cancelled in the middle: a heartbeat that goes on would keep a dead agent's work.
                parts.heartbeat.stop()
                parts.offered.end()
            await shutdown.close(mesh, parts, card.now(), declared.lease)
            card.state = "left"
            done = parts.tasks.settler
            _log.info("agent=%s left claimed=%d settled=%d stale=%d", id, done.claimed, done.settled, done.stale)
        if mesh.store.closed:
            raise ConfigError(
                f"the mesh was closed while agent {id} was at work on it: what it held goes to others when its lease "
                "has run out; end the agent first (agent.stop(), and wait for serve), then close the mesh"
            )

    async def _check_rq(self) -> None:
        """Check that RQ can use the mesh's server, if this agent needs it."""
        mesh, declared = self._mesh, self._declared
        horses = any(one.isolation == "rq" for one in declared.handlers.values())
        if mesh.store.genuine and (horses or declared.bridged):
            # Only few agents need that client.
            from streammesh.store.sync_redis_client import check_for_rq

            await in_own_thread(partial(check_for_rq, mesh.url, workers=horses))

    def _watch_for_recycling(self, parts: Parts) -> None:
        if self._declared.recycling:
            for claimer in parts.claimers:
                if claimer is not parts.mail:
                    claimer.slots.on_ended = self._count_for_recycling

    def _count_for_recycling(self, claim: Claim) -> None:
        """Start a drain if this task or activation brought the process to --max-tasks or --max-memory."""
        handler = self._declared.handlers.get(claim.capability) if isinstance(claim, TaskClaim) else None
        # Worker processes count their own tasks. An agent that is already stopping must not be restarted.
        if (handler is not None and handler.apart) or not claim.id or self._stop.is_set():
            return
        if self._declared.recycling.count_task():
            _log.info("agent=%s recycling: %s", self.id, self._declared.recycling.reason)
            self.stop()

    async def _open(self, parts: Parts) -> None:
        """Create the streams that it serves, and read which lanes are in use and which capabilities are paused."""
        mesh, declared, keys = self._mesh, self._declared, self._mesh.keys
        for shard in range(keys.shards):
            streams = [(keys.tasks(name, "normal", shard), name) for name in declared.handlers]
            streams += [(keys.runs(name, shard), f"run {name}") for name in declared.workflows]
            streams += [(keys.inbox(parts.id, shard), ""), (keys.mail(parts.id, shard), "")]
            await mesh.registry.open_streams(shard, streams, parts.id)
        await self._declare(parts)
        await parts.feed.begin()
        paused = await mesh.registry.paused(declared.handlers)
        for one in parts.task_claimers:
            await one.find_lanes()
            one.pause(paused)
        # A script is put together when it is first needed, which would take 20 ms of the first task.
        mesh.store.script("task_settle")

    async def _declare(self, parts: Parts) -> None:
        """Tell the mesh of limits, capabilities and schedules."""
        await parts.offered.limit(*self._declared.handlers.values())
        await parts.offered.describe()
        for schedule in self._declared.schedules.values():
            await schedule.put(self._mesh, self._declared.name)

    async def _declare_again(self, parts: Parts) -> None:
        """Do so again when the server has lost its data, and the mesh with it: then this agent is not in the registry
        any more, and the mesh is created as it was."""
        while True:
            await self._missed.wait()
            self._missed.clear()
            try:
                *_, at = await create_mesh(self._mesh.store, self._mesh.keys, self._mesh.keys.shards)
                if at != self._mesh.created_at:
                    await self._declare(parts)
                    self._mesh.created_at = at
            except MeshError:
                # This loop begins anew.
                self._missed.set()
                raise

    def _loops(self, parts: Parts) -> dict[str, Callable[[], Awaitable[None]]]:
        store, declared = self._mesh.store, self._declared
        return {
            "maintenance": parts.maintenance.loop,
            "listen": parts.feed.loop,
            "rights": partial(store.watch_rights, self._mesh.keys.prefix()),
            "detection": parts.detection.loop,
            "gossip": parts.gossip.speak,
            "hear gossip": parts.gossip.hear,
            "watchers": parts.watchers.loop,
            "disconnects": parts.disconnects.loop,
            "handover": parts.handover.loop,
            "declarations": partial(self._declare_again, parts),
            "live declarations": LiveDeclarations(self._mesh, parts.id, declared).loop,
            **{f"topic {one.name} for {one.target.name}": partial(one.read, self._mesh) for one in declared.topics},
        }

    async def _supervised(self, name: str, loop: Callable[[], Awaitable[None]]) -> None:
        await run_supervised(self.id, name, loop)

    async def _closed(self) -> None:
        """Stop when the mesh is closed under the agent."""
        await self._mesh.store.over.wait()
        self.stop()

    def stop(self) -> None:
        """Begin to drain; returns at once. From any thread."""
        if asyncio._get_running_loop() is self._loop:
            self._stop.set()
        else:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._stop.set)

    @property
    def forked(self) -> bool:
        """Whether it runs in the parent process of this fork."""
        return self._mesh.store.home is not None and self._mesh.store.home.gone

    async def _until_idle(self, parts: Parts) -> None:
        """Wait until a claim found nothing, nothing is held and nothing is unsettled; or until stopped."""
        idle = [one.settler.idle for one in parts.claimers]

        def lost() -> list[Claimer]:
            """Code that was left behind has the grace to free a slot."""
            return [one for one in parts.claimers if (one.slots.lost_for or 0.0) > self._declared.grace]

        async def done() -> None:
            while not all(one.is_set() for one in idle) or await self._find_waiting({*parts.claimers} - {*lost()}):
                for one in idle:
                    await one.wait()
                await asyncio.sleep(0.01)
            if lost() and await self._find_waiting(lost()):
                raise MeshError(
                    f"agent {parts.id} has ended its burst, and work is left: code that was asked to stop has taken "
                    "all its slots; give that code a time limit of its own, or isolation='process'"
                )

        working, stopped = unlisted(done()), unlisted(self._stop.wait())
        try:
            await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
        finally:
            working.cancel()
            stopped.cancel()

    async def _find_waiting(self, claimers: Iterable[Claimer]) -> bool:
        """Whether something waits for this agent: a run that it has parked, say, goes on when its task has ended."""
        shards = range(self._mesh.keys.shards)
        keys = [key for one in claimers for shard in shards for key in one.lanes.order(shard).streams]
        asked = [command for key in keys for command in (("XLEN", key), ("XPENDING", key, "agents"))]
        found = await self._mesh.store.commands(asked)
        # An error stands for a stream that is gone.
        pairs = [(length, held) for length, held in zip(found[::2], found[1::2], strict=True) if isinstance(held, list)]
        return any(length > held[0] for length, held in pairs)

    # -- commands of operators

    async def _obey(self, act: Mapping[str, str]) -> None:
        parts = self.parts
        match act.get("type"):
            case "cancel" if act.get("agent") == parts.id:
                self._cancel(act.get("task", ""))
            case "drain" if act.get("agent") == parts.id:
                _log.info("agent=%s asked to drain by %s", parts.id, act.get("by"))
                self.stop()
            case "clock":
                # In a mesh under test: its clock was moved forward.
                parts.beat_now.set()
                parts.wakeup.within(0)
            case "vanished" | "beat":
                # A live agent that was declared dead is back in the registry with its next heartbeat.
                parts.beat_now.set()
                parts.maintenance.sweep_now()
            case "pause" | "resume":
                paused = await self._mesh.registry.paused(self._declared.handlers)
                for one in parts.task_claimers:
                    one.pause(paused)

    # -- beats

    def _on_beat(self, beat: Beat | None, renewals: list[Renewal]) -> None:
        """Runs on the heartbeat's thread."""
        if beat is not None:
            self.parts.clock.set(beat.now_ms)
        # The loop is closed where the process ends.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._take_beat, beat, renewals)

    def _take_beat(self, beat: Beat | None, renewals: list[Renewal]) -> None:
        if not self.ended.is_set():
            # The application may have set other signal handlers since.
            host_loop.defer_exits(self._loop)
        if beat is not None:
            self._take_word(beat)
        for renewal in renewals:
            for id in renewal.cancel:
                self._cancel(id)
            for one in renewal.lost:
                id, _, attempt = one.rpartition(" ")
                self._lose(id, int(attempt))
            if renewal.strays:
                _log.warning("agent=%s handed back %d entries whose delivery was lost", self.id, renewal.strays)

    def _take_word(self, beat: Beat) -> None:
        parts = self.parts
        if beat.word in ("taken", "evicted"):
            why = "its id belongs to another process now (the server lost data)"
            why = why if beat.word == "taken" else "an operator took it out"
            _log.critical("agent=%s %s; stopping, start it anew", parts.id, why)
            self.stop()
            return
        if beat.word == "back":
            _log.warning("agent=%s was out of the registry and is back in", parts.id)
            self._missed.set()
        for one in parts.task_claimers:
            one.pause(beat.paused)
        parts.offered.beaten()

    def _cancel(self, id: str) -> None:
        for one in self.parts.task_claimers:
            held = one.settler.find(id)
            if held and held.work and not held.stopping:
                one.slots.stop(held, StopReason.CANCEL)

    def _lose(self, id: str, attempt: int) -> None:
        """Another attempt owns the task or run: stop the code of this one."""
        for one in self.parts.claimers:
            held = one.settler.find(id)
            if held is None:
                continue
            # A task whose outcome is being settled is not lost.
            lost = held.attempt == attempt and not held.stopping and not held.settling
            if lost and held.work and not held.work.done():
                _log.warning(
                    "agent=%s task=%s attempt=%d is lost to another attempt, stopping it", self.id, id, attempt
                )
                one.slots.stop(held, StopReason.LOST)
            return
