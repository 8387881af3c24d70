"""Graceful shutdown: stop claiming, finish running work, hand back the rest and leave the registry."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from streammesh.agent.assembly import Parts
from streammesh.agent.claiming.claimed_entry import Claim, StopReason
from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.liveness.sweep import Sweep
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.registry.registry import Card
from streammesh.runtime.protected_tasks import listed, unlisted
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.reply_listener import ended
from streammesh.store.store import LONGEST_READ_S
from streammesh.wire.error_text import error_text

#: The claim loops of each claimer.
Loops = Mapping[Claimer, Sequence[asyncio.Task[None]]]

#: How long beyond its grace period a draining agent waits for an unavailable Redis. Three leases apply if longer.
MIN_OUTAGE_WAIT_S = 30.0
#: The longest time by which recycling extends the grace period.
MAX_EXTENSION_S = 3600.0

_log = logging.getLogger("streammesh.agent")


async def drain(mesh: Mesh, parts: Parts, loops: Loops, grace: float, lease: float) -> int | None:
    """Finish work within ``grace`` seconds, and hand back and count the rest. Return None if Redis is unavailable."""
    ending, closed = unlisted(_finish_all(parts, loops, grace, lease)), unlisted(mesh.store.closed_event.wait())
    limit = grace + max(MIN_OUTAGE_WAIT_S, 3 * lease)
    await asyncio.wait({ending, closed}, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
    closed.cancel()
    if ending.done():
        return ending.result()
    await ended([ending])
    await _abandon(parts, loops)
    return None


async def extend_grace(parts: Parts, loops: Loops, grace: float, stop: asyncio.Event) -> None:
    """Before a recycling drain, stop claiming and wait for work that is on a later attempt, or until ``stop``.

    Otherwise a busy agent would interrupt a long task in every attempt. The wait grows with the attempt and is bounded,
    because a task may be waiting for another task that only the replacement process can run.
    """
    claimers = [claimer for claimer in parts.claimers if claimer is not parts.mail]
    held = [claim for claimer in claimers for claim in claimer.settler.held.values()]
    attempts = {claim.work: claim.attempt for claim in held if claim.work and not claim.over and claim.attempt > 1}
    if not attempts:
        return
    extension = min(MAX_EXTENSION_S, max(grace, 1.0) * 4 ** min(max(attempts.values()) - 1, 6) - grace)
    _log.info("agent=%s recycling: waiting up to %.0f s for work that is on a later attempt", parts.id, extension)

    async def finish() -> None:
        # The drain that follows reports an unavailable Redis.
        with contextlib.suppress(MeshError):
            await _stop_claiming(claimers, loops)
        if parts.run_executor:
            parts.run_executor.drain()
        await asyncio.wait(attempts)

    waits: list[asyncio.Task[Any]] = [unlisted(finish()), unlisted(stop.wait())]
    try:
        await asyncio.wait(waits, timeout=extension, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await ended(waits)


async def _finish_all(parts: Parts, loops: Loops, grace: float, lease: float) -> int | None:
    """Drain tasks and runs first, so that the agent keeps handling messages in the meantime."""
    mail = parts.mail
    try:
        await _stop_claiming([claimer for claimer in parts.claimers if claimer is not mail], loops)
        if parts.run_executor:
            parts.run_executor.drain()
        clock = asyncio.get_running_loop()
        until = clock.time() + grace
        ending = [_finish(parts.id, claimer, grace, "tasks") for claimer in parts.task_claimers]
        late = await asyncio.gather(*ending, *([_finish(parts.id, parts.runs, grace, "runs")] if parts.runs else []))
        await _stop_claiming([mail], loops)
        late_messages = await _finish(parts.id, mail, max(until - clock.time(), min(grace, 1.0)), "messages")
        for claimer in reversed(parts.claimers):
            await asyncio.sleep(0)
            await asyncio.wait_for(claimer.settler.flushed(), timeout=max(5.0, lease))
    except (MeshError, TimeoutError) as error:
        _log.error(
            "agent=%s could not hand back all work; it is taken over when the lease expires: %s",
            parts.id,
            error_text(error),
        )
        return None
    return sum(late) + late_messages


async def _abandon(parts: Parts, loops: Loops) -> None:
    """Stop all work without settling it. Other agents take it over when the lease expires."""
    running = [loop for group in loops.values() for loop in group]
    for loop in running:
        loop.cancel()
    for claimer in parts.claimers:
        for held in list(claimer.settler.held.values()):
            if held.work:
                running.append(held.work)
                # Treat the work as lost, so that nothing is settled and no failure is reported.
                claimer.slots.stop(held, StopReason.LOST)
    _, left = await asyncio.wait(running, timeout=1.0)
    for task in left:
        listed(task)


async def _stop_claiming(claimers: Sequence[Claimer], loops: Loops) -> None:
    """Stop the claim loops and hand back entries that have not started."""
    ending = [loop for claimer in claimers for loop in loops[claimer]]
    for claimer in claimers:
        claimer.slots.draining = True
        for turns in claimer.turns:
            turns.drain()
        claimer.wake()
    await asyncio.wait(ending, timeout=LONGEST_READ_S + 1)
    for loop in ending:
        loop.cancel()
    for claimer in claimers:
        await claimer.hand_back()


async def _finish(me: str, claimer: Claimer, grace: float, kind: str) -> int:
    """Wait up to ``grace`` seconds for running work, and then stop and count the rest."""

    def running() -> dict[asyncio.Task[None], Claim]:
        held = claimer.settler.held.values()
        return {claim.work: claim for claim in held if claim.work and not claim.work.done() and not claim.over}

    if now := running():
        if active := sum(not claim.stopping for claim in now.values()):
            _log.info("agent=%s draining: %d %s have %.0f s", me, active, kind, grace)
        await asyncio.wait(now, timeout=grace)
        late = [claim for claim in claimer.settler.held.values() if claim.work in running()]
        for held in late:
            claimer.slots.stop(held, StopReason.RELEASE)
        if late:
            _log.warning("agent=%s %d %s did not finish in time and are handed back", me, len(late), kind)
            await claimer.slots.unwound(late)
        return len(late)
    return 0


async def leave(mesh: Mesh, parts: Parts, card: Card, lease: float, unfinished: int | None = None) -> None:
    """Leave the registry so that no new work is addressed to this agent, and then reassign its inbox."""
    try:
        async with asyncio.timeout(max(5.0, lease)):
            await mesh.registry.leave(parts.id, card, unfinished)
            sweep = Sweep(mesh.store, mesh.keys, mesh.registry, lease)
            for shard in range(mesh.keys.shards):
                await sweep.drain(shard, parts.id)
            # The program may keep using this client, whose cache no longer follows the feed.
            await mesh.roster.look()
    except (MeshError, TimeoutError) as error:
        _log.warning("agent=%s could not deregister: %s", parts.id, error_text(error))


async def close(mesh: Mesh, parts: Parts, card: Card, lease: float, unfinished: int | None) -> None:
    """Leave the registry and close threads and processes. The heartbeat must already be stopped."""
    try:
        await in_own_thread(partial(parts.heartbeat.join, 5.0))
        if not mesh.store.closed:
            await leave(mesh, parts, card, lease, unfinished)
    finally:
        for claimer in parts.claimers:
            await claimer.close()
        if parts.run_executor:
            await parts.run_executor.close()
        await parts.task_executor.close()
        parts.message_executor.close()
        parts.message_threads.close()
        parts.feed.close()
