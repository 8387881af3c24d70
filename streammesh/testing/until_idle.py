"""Running agents inside a test process."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from contextvars import copy_context
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    # Avoid importing the client in pytest sessions that never use these fixtures.
    from streammesh import Agent, Mesh
    from streammesh import sync as plain
from streammesh.integrations.under_test import in_test_worker
from streammesh.posix_features import HAS_POSIX
from streammesh.testing.leaks import _keys

#: Far enough ahead to fire every timer.
FIRE_AHEAD_S = 10 * 365 * 86_400.0
#: If pending work makes no progress for this long, timers are fired anyway, because it may be waiting for one.
STALL_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Report:
    """The task counts returned by `run_until_idle`.

    ``attempts`` counts the attempts started during the call, and ``fired`` the delayed tasks and retries that were
    queued during it. The other fields count all task records in the mesh by final state.
    """

    attempts: int
    fired: int
    succeeded: int
    failed: int
    dead: int
    cancelled: int
    expired: int


async def run_until_idle(
    mesh: Mesh,
    *agents: Agent,
    timeout: float = 30.0,
    timers: bool = True,
    replay_every_step: bool = False,
    isolation: bool = True,
) -> Report:
    """Run agents in this process until they have no queued, running or delayed work and their runs cannot progress.

    Delayed tasks, retries and workflow timers fire early, as soon as nothing else is running. Schedules and deadlines
    fire only if they are due. The function does not wait for broadcasts. It shuts the agents down gracefully
    before it returns.

    `Agent.topic` subscriptions handle their unread messages, including those from before their agent's first start.

    With ``timers=False``, workflow timers do not fire early. These are sleeps and the timeouts of `Run.ask`,
    `Run.signal` and ``asyncio.timeout``. Use it to stop at a question, so that the test can answer it.

    With ``replay_every_step=True``, each run is dropped from memory and replayed after every step, as if it had lost
    its agent. Concurrent local steps finish first. A correct workflow gives the same result either way.

    With ``isolation=False``, handlers with ``isolation="process"`` run in this process, where they see the test's
    mocks and uncommitted rows. On Windows they always do, and a warning is logged unless you pass that option.

    Raises `TimeoutError`, listing the remaining work, after ``timeout`` seconds. Agent startup errors propagate.
    """
    with _switched(mesh, agents, replay_every_step, isolation), await _django_transaction():
        return await _run_until_idle(mesh, agents, timeout, timers)


@contextmanager
def _switched(mesh: Mesh, agents: tuple[Agent, ...], replay_every_step: bool, isolation: bool) -> Iterator[None]:
    hooks = mesh.testing_hooks
    before = hooks.replays_every_step, hooks.skips_isolation
    hooks.replays_every_step |= replay_every_step
    hooks.skips_isolation = not (isolation and HAS_POSIX)
    if isolation and not HAS_POSIX:
        _warn_of_skipped_isolation(agents)
    try:
        yield
    finally:
        hooks.replays_every_step, hooks.skips_isolation = before


def _warn_of_skipped_isolation(agents: tuple[Agent, ...]) -> None:
    for agent in agents:
        for name, handler in (agent.handlers | agent._role_handlers()).items():
            if handler.isolation == "process":
                logging.getLogger("streammesh.agent").warning(
                    "%s runs in the test's process, because isolation='process' needs Linux, macOS or WSL", name
                )


async def _django_transaction() -> AbstractContextManager[None]:
    """Return a context in which agents see the rows of a Django test that runs inside a transaction."""
    if "django.db" not in sys.modules:
        return nullcontext()
    from streammesh.runtime.callers_thread import draw
    from streammesh.testing.django_transaction import open_transactions, shared_with_agents

    opened = await draw(open_transactions)
    return shared_with_agents(opened) if opened else nullcontext()


async def _run_until_idle(mesh: Mesh, agents: tuple[Agent, ...], timeout: float, timers: bool) -> Report:
    await _check_sleep()
    for topic in (topic for agent in agents for topic in agent.topics):
        # A test publishes before its agents have ever run.
        await mesh.topics.declare(topic.name, topic.target.name, "head")
    started_ms = await mesh.status.now_ms()
    serving = await _start(mesh, agents)
    attempts = fired = 0
    # Poll a deadline instead of cancelling. Before Python 3.12, the in-memory server can swallow a cancellation.
    clock = asyncio.get_running_loop().time
    started = last_progress = clock()
    pending: list[str] = []
    ready = idle_before = False
    try:
        while True:
            for task in serving:
                if task.done():
                    task.result()
                    raise RuntimeError("an agent stopped before its work was done; look for a call of agent.stop()")
            if not ready:
                ready = await _are_ready(mesh, agents)
            else:
                before, pending = pending, await _pending_work(mesh, agents)
                last_progress = last_progress if pending == before else clock()
                # Hold timers while work is progressing, so that a run's timeout does not overtake a short task.
                may_fire = not pending or clock() - last_progress > STALL_TIMEOUT_S
                fired_now = await _fire_everything(mesh, timers) if may_fire else 0
                fired += fired_now
                scheduled = not pending and await _start_overdue(mesh, started_ms)
                idle = not (pending or fired_now or scheduled or await mesh.timers.waiting(of_runs=timers))
                # Require two idle checks, because the first can miss a task that a handler has just enqueued.
                if idle and idle_before:
                    break
                idle_before = idle
            if clock() - started > timeout:
                delayed = await mesh.timers.waiting(of_runs=timers)
                remaining = [
                    *await _pending_work(mesh, agents),
                    *([f"{delayed} delayed"] if delayed else []),
                ]
                details = ", ".join(remaining) or "new work keeps arriving"
                raise TimeoutError(
                    f"the agents are not idle after {timeout:g} s: {details}; check for a handler that blocks or "
                    "enqueues endlessly"
                )
            # Each poll takes several round trips, so poll less often as the wait grows.
            await asyncio.sleep(min(0.05, max(0.005, (clock() - started) / 20)))
    finally:
        for agent in agents:
            if agent.serving:
                attempts += sum(claimer.settler.claimed for claimer in agent.serving.parts.task_claimers)
                fired += agent.serving.parts.counters.fired
            agent.stop()
        await asyncio.gather(*serving, return_exceptions=True)
    states = await _states(mesh)
    return Report(
        attempts, fired, states["succeeded"], states["failed"], states["dead"], states["cancelled"], states["expired"]
    )


async def _start(mesh: Mesh, agents: tuple[Agent, ...]) -> list[asyncio.Task[None]]:
    from streammesh.isolation.django_test_databases import describe_databases, test_databases
    from streammesh.runtime.callers_thread import draw, forget_caller

    mesh.testing_hooks.in_test = True
    context = copy_context()
    # Django's test runners create this outbox.
    if hasattr(sys.modules.get("django.core.mail"), "outbox"):
        context.run(test_databases.set, await draw(describe_databases))
    context.run(in_test_worker.set, True)
    context.run(forget_caller)
    return [asyncio.create_task(agent.serve(mesh), context=context.copy()) for agent in agents]


async def _check_sleep() -> None:
    """Raise `ConfigError` if `asyncio.sleep` is mocked and does not yield, which would make agents block the loop."""
    yielded: list[bool] = []
    asyncio.get_running_loop().call_soon(yielded.append, True)
    await asyncio.sleep(0)
    if not yielded:
        from streammesh.errors import ConfigError

        raise ConfigError(
            "asyncio.sleep is replaced by a mock, but the agents need the real function; use `from asyncio import "
            "sleep` in the handler's module and patch `sleep` there"
        )


@asynccontextmanager
async def working(
    mesh: Mesh, *agents: Agent, timeout: float = 30.0, replay_every_step: bool = False, isolation: bool = True
) -> AsyncIterator[None]:
    """Run agents in this process for the duration of ``async with working(mesh, agent):``.

    The agents are ready when the block starts and are drained when it exits. Raises `TimeoutError` if an agent is not
    ready after ``timeout`` seconds. Agent startup errors propagate. The other options are as in `run_until_idle`.
    """
    with _switched(mesh, agents, replay_every_step, isolation), await _django_transaction():
        await _check_sleep()
        serving = await _start(mesh, agents)
        try:
            async with asyncio.timeout(timeout):
                while not await _are_ready(mesh, agents):
                    for task in serving:
                        if task.done():
                            task.result()
                    await asyncio.sleep(0.005)
            yield
        finally:
            for agent in agents:
                agent.stop()
            await asyncio.gather(*serving, return_exceptions=True)


@contextmanager
def sync_working(
    mesh: plain.Mesh, *agents: Agent, timeout: float = 30.0, replay_every_step: bool = False, isolation: bool = True
) -> Iterator[None]:
    """Run agents on a synchronous client's thread, like `working`: ``with sync_working(sync_mesh, agent):``."""
    context = mesh.wait(
        lambda async_mesh: _entered(
            working(async_mesh, *agents, timeout=timeout, replay_every_step=replay_every_step, isolation=isolation)
        )
    )
    try:
        yield
    finally:
        mesh.wait(lambda _: context.__aexit__(None, None, None))


async def _entered(context: AbstractAsyncContextManager[None]) -> AbstractAsyncContextManager[None]:
    await context.__aenter__()
    return context


async def _are_ready(mesh: Mesh, agents: tuple[Agent, ...]) -> bool:
    ids = {agent.serving.id if agent.serving else "" for agent in agents}
    return ids <= {info.id for info in await mesh.agents() if info.state == "ready"}


async def _fire_everything(mesh: Mesh, timers: bool) -> int:
    return sum(
        [(await mesh.timers.fire(shard, ahead=FIRE_AHEAD_S, of_runs=timers)).count for shard in range(mesh.keys.shards)]
    )


async def _start_overdue(mesh: Mesh, due_by: int) -> bool:
    """Start the occurrences that were due by this epoch ms and may start. Return whether any has."""
    before = await mesh.schedules.overdue(due_by)
    for name in before:
        await mesh.schedules.fire(name)
    return bool(before) and before != await mesh.schedules.overdue(due_by)


async def _pending_work(mesh: Mesh, agents: tuple[Agent, ...]) -> list[str]:
    """Describe the agents' pending work. Settled entries are deleted, so a stream's length is its backlog."""
    # Work moves from an outbox or a topic to a stream, so look in that order.
    outside = [await backlog() for backlog in [*mesh.testing_hooks.outside_backlogs]]
    for topic in (topic for agent in agents for topic in agent.topics):
        if await mesh.topics.has_unread(topic.name, topic.target.name):
            outside.append(f"messages of the topic {topic.name} for {topic.target.name}")
    keys = mesh.keys
    capabilities = await mesh.registry.capabilities()
    served = (name for agent in agents for name in agent.handlers | agent._role_handlers())
    names = [name for name in served if not capabilities.get(name, {}).get("paused")]
    streams = {
        keys.tasks(name, lane, shard): name + ("" if lane == "normal" else f" ({lane})")
        for name in names
        for lane in ("high", "normal", "low")
        for shard in range(keys.shards)
    }
    for agent in agents:
        if agent.serving:
            for shard in range(keys.shards):
                streams[keys.inbox(agent.serving.id, shard)] = f"the inbox of {agent.serving.id}"
                streams[keys.mail(agent.serving.id, shard)] = f"messages to {agent.serving.id}"
        for name in agent.workflows:
            streams.update((keys.runs(name, shard), f"runs of {name}") for shard in range(keys.shards))
    lengths = await mesh.store.commands([("XLEN", stream) for stream in streams])
    pending = [f"{length} of {label}" for label, length in zip(streams.values(), lengths, strict=True) if length]
    queues = (await mesh.limits.lines(names)).items()
    pending += [f"{count} of {name} waiting for its limits" for name, (count, _) in queues if count]
    return [*pending, *filter(None, outside)]


async def _states(mesh: Mesh) -> Counter[str]:
    records = [key for key in await _keys(mesh) if key.partition("}:")[2].startswith("task:")]
    return Counter(await mesh.store.commands([("HGET", key, "state") for key in records]))
