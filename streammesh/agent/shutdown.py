"""The end of an agent's work: it claims nothing new, finishes its work, hands back the rest, and leaves."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from functools import partial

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
from streammesh.store.store import BLOCK
from streammesh.wire.error_text import error_text

#: The claim loops of each claimer.
Loops = Mapping[Claimer, Sequence[asyncio.Task[None]]]

#: Seconds beyond its grace that an agent waits for a server that is away, and three leases at least.
AWAY = 30.0

_log = logging.getLogger("streammesh.agent")


async def drain(mesh: Mesh, parts: Parts, loops: Loops, grace: float, lease: float) -> None:
    """Finish running work within ``grace`` seconds, and hand back the rest, unless the mesh is closed or its server
    stays away."""
    ending, closed = unlisted(_finish_all(parts, loops, grace, lease)), unlisted(mesh.store.over.wait())
    limit = grace + max(AWAY, 3 * lease)
    await asyncio.wait({ending, closed}, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
    closed.cancel()
    if ending.done():
        ending.result()
    else:
        await ended([ending])
        await _abandon(parts, loops)


async def _finish_all(parts: Parts, loops: Loops, grace: float, lease: float) -> None:
    """Tasks first: meanwhile the agent still handles messages."""
    mail = parts.mail
    try:
        await _halt([one for one in parts.claimers if one is not mail], loops)
        if parts.run_executor:
            parts.run_executor.drain()
        clock = asyncio.get_running_loop()
        until = clock.time() + grace
        ending = [_finish(parts.id, one, grace, "tasks") for one in parts.task_claimers]
        await asyncio.gather(*ending, *([_finish(parts.id, parts.runs, grace, "runs")] if parts.runs else []))
        await _halt([mail], loops)
        await _finish(parts.id, mail, max(until - clock.time(), min(grace, 1.0)), "messages")
        for one in reversed(parts.claimers):
            await asyncio.sleep(0)
            await asyncio.wait_for(one.settler.flushed(), timeout=max(5.0, lease))
    except (MeshError, TimeoutError) as error:
        _log.error(
            "agent=%s could not hand everything back, leases run out by themselves: %s", parts.id, error_text(error)
        )


async def _abandon(parts: Parts, loops: Loops) -> None:
    """Nothing can be settled or handed back any more: others get the work when the lease has run out."""
    running = [loop for some in loops.values() for loop in some]
    for loop in running:
        loop.cancel()
    for one in parts.claimers:
        for held in list(one.settler.held.values()):
            if held.work:
                running.append(held.work)
                # For this agent it is as if others had it already: it settles nothing, and reports no failure.
                one.slots.stop(held, StopReason.LOST)
    _, left = await asyncio.wait(running, timeout=1.0)
    for task in left:
        listed(task)


async def _halt(claimers: Sequence[Claimer], loops: Loops) -> None:
    """Stop claiming, and hand back entries that have not begun."""
    ending = [loop for one in claimers for loop in loops[one]]
    for one in claimers:
        one.slots.draining = True
        one.wake()
    await asyncio.wait(ending, timeout=BLOCK + 1)
    for loop in ending:
        loop.cancel()
    for one in claimers:
        await one.hand_back()


async def _finish(me: str, claimer: Claimer, grace: float, what: str) -> None:
    """Let running work end within ``grace`` seconds, and stop the rest."""

    def running() -> dict[asyncio.Task[None], Claim]:
        held = claimer.settler.held.values()
        return {one.work: one for one in held if one.work and not one.work.done() and not one.over}

    if now := running():
        if going := sum(not one.stopping for one in now.values()):
            _log.info("agent=%s draining: %d %s have %.0f s", me, going, what, grace)
        await asyncio.wait(now, timeout=grace)
        late = [one for one in claimer.settler.held.values() if one.work in running()]
        for held in late:
            claimer.slots.stop(held, StopReason.RELEASE)
        if late:
            _log.warning("agent=%s %d %s did not finish in time and are handed back", me, len(late), what)
            await claimer.slots.unwound(late)


async def leave(mesh: Mesh, parts: Parts, card: Card, lease: float) -> None:
    """Leave the registry first, so that nobody sends any more; then move on the entries that are still in the inbox."""
    try:
        async with asyncio.timeout(max(5.0, lease)):
            await mesh.registry.leave(parts.id, card)
            sweep = Sweep(mesh.store, mesh.keys, mesh.registry, lease)
            offered = await mesh.registry.offered()
            for shard in range(mesh.keys.shards):
                await sweep.drain(shard, parts.id, offered)
    except (MeshError, TimeoutError) as error:
        _log.warning("agent=%s left without goodbye: %s", parts.id, error_text(error))


async def close(mesh: Mesh, parts: Parts, card: Card, lease: float) -> None:
    """Leave the registry, and close threads and processes. The heartbeat was stopped before."""
    try:
        await in_own_thread(partial(parts.heartbeat.join, 5.0))
        if not mesh.store.closed:
            await leave(mesh, parts, card, lease)
    finally:
        for one in parts.claimers:
            await one.close()
        if parts.run_executor:
            parts.run_executor.close()
        await parts.task_executor.close()
        parts.message_executor.close()
        parts.message_threads.close()
        parts.feed.close()
