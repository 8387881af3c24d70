"""An agent, and ways to leave a customer's work in every state. The customer's name is in every ID, key and value."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from streammesh import Agent, Bid, CallForBids, Debounce, Mesh, Reject, Run, RunHandle, Task, TaskContext, Unique
from streammesh.errors import MeshError, TaskCancelled
from tests.support.data_scan import Place, places_with
from tests.support.eventually import eventually

ADA, BOB = "adalovelace", "bobnoyce"
#: Pads a string to a large value.
PADDING = "x" * 1_100_000


async def traces_of(name: str, mesh: Mesh) -> list[Place]:
    """Return the places with a name. The archiver keeps the IDs of erased runs for a day, in case of a slow write."""
    return [place for place in await places_with(name, mesh) if not place[1].startswith("erased ")]


def shop_agent(gate: asyncio.Event) -> Agent:
    """Handlers named `hold` keep running until ``gate`` is set."""
    agent = Agent("shop", slots=200, grace=0)
    agent.limit("each", concurrency=1, rate=(1000, 3600), burst=1000, each="key")
    agent.limit("ordered", concurrency=1, each="key", strict=True, on_dead="stop")

    @agent.capability("echo")
    async def echo(context: TaskContext, text: str) -> str:
        context.emit(text[:100])
        return text

    @agent.capability("brief", retention=0.001)
    async def brief(context: TaskContext, text: str) -> str:
        context.emit(text)
        raise Reject(text)

    @agent.capability("fail", retries=0)
    @agent.capability("fail-in-order", retries=0, limits=["ordered"])
    async def fail(text: str) -> None:
        raise ValueError(text[:100])

    @agent.capability("hold")
    @agent.capability("hold-limited", limits=["each"])
    async def hold(context: TaskContext, text: str) -> str:
        context.emit(text[:100])
        context.progress(1, 2, text[:100])
        await gate.wait()
        return text

    @agent.bids("echo")
    async def bid(call: CallForBids) -> Bid:
        return Bid(eta=1.0)

    @agent.votes()
    async def choose(ballot: Any) -> str:
        return "yes"

    _add_workflows(agent, gate)
    return agent


def _add_workflows(agent: Agent, gate: asyncio.Event) -> None:
    @agent.workflow("order")
    async def order(run: Run, text: str, does: list[str]) -> str:
        run.emit(text[:100])
        run.set_status(note=text[:100])

        @run.update("note")
        def note(text: str) -> str:
            return text

        for what in does:
            await _do(run, what, text, gate)
        return text


async def _do(run: Run, what: str, text: str, gate: asyncio.Event) -> None:
    async def local() -> str:
        run.emit(text)
        await gate.wait()
        return text

    match what.split():
        case ["call", capability]:
            await run.call(capability, text=text, key=run.headers.get("customer"))
        case ["abandon"]:
            # The run stops waiting for the task, and keeps a note for its late outcome.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(run.call("hold", text=text), 0.05)
        case ["child", *does]:
            await run.child("order", text=text, does=[" ".join(does)] if does else [])
        case ["detach", *does]:
            await run.child("order", {"text": text, "does": [" ".join(does)] if does else []}, id="kid", wait=False)
        case ["for", customer]:
            with contextlib.suppress(TaskCancelled):
                child = {"text": customer, "does": ["signal"]}
                await run.child("order", child, id="theirs", headers={"customer": customer})
        case ["signal"]:
            await run.signal("go")
        case ["ask"]:
            await run.ask(text, timeout=3600)
        case ["step"]:
            await run.step(local)
        case ["vote"]:
            await run.vote(text, ["yes", "no"])
        case ["auction"]:
            await run.auction("echo", text=text, window=0.2)
        case _:
            raise AssertionError(what)


@contextlib.asynccontextmanager
async def running(agent: Agent, mesh: Mesh, url: str | None = None) -> AsyncIterator[Mesh]:
    """Run the agent with the storage of ``mesh``. Yields the agent's client."""
    storage = mesh.store.external and mesh.store.external.url
    async with Mesh.connect(url or mesh.url, namespace=mesh.namespace, patience=None, storage=storage) as connection:
        serving = asyncio.create_task(agent.serve(connection))
        try:
            await eventually(lambda: _is_ready(mesh))
            yield connection
        finally:
            agent.stop()
            await serving


async def _is_ready(mesh: Mesh) -> bool:
    return any(peer.state == "ready" for peer in await mesh.agents())


@dataclass
class Customer:
    """Creates one customer's work. Each public method returns when its work has reached the state in its name."""

    mesh: Mesh
    name: str
    #: The unfinished work, each with the action that lets it finish once the agent's gate is open.
    open: list[tuple[Task[Any] | RunHandle[Any], Callable[[], Awaitable[object]] | None]] = field(default_factory=list)
    _count: int = 0

    def _id(self) -> str:
        self._count += 1
        return f"{self.name}-{self._count}"

    async def _enqueue(self, capability: str, text: str = "", **options: Any) -> Task[Any]:
        if options.keys().isdisjoint(("debounce", "unique")):
            options["id"] = self._id()
        return await self.mesh.enqueue(capability, {"text": self.name + text}, headers=self.headers, **options)

    async def _start(self, *does: str, text: str = "", **options: Any) -> RunHandle[Any]:
        input = {"text": self.name + text, "does": does}
        return await self.mesh.start("order", input, **{"id": self._id(), "headers": self.headers} | options)

    @property
    def headers(self) -> dict[str, str]:
        return {"customer": self.name}

    async def _ended(self, work: Task[Any] | RunHandle[Any]) -> None:
        with contextlib.suppress(MeshError):
            await work.result()

    async def _has_field(self, key: str, name: str, value: str | None = None) -> None:
        async def has() -> bool:
            found = await self.mesh.store.command("HGET", key, name)
            return bool(found is not None and value in (None, found))

        await eventually(has, what=f"{key} has {name} {value}")

    async def _parked(self, id: str) -> RunHandle[Any]:
        await self._has_field(self.mesh.keys.run(id), "state", "parked")
        return self.mesh.run(id)

    async def _awaits_signal(self, id: str) -> None:
        run = await self._parked(id)
        self.open.append((run, lambda: run.signal("go", self.name)))

    async def _gone(self, key: str) -> None:
        async def gone() -> bool:
            return not await self.mesh.store.command("EXISTS", key)

        await eventually(gone, what=f"{key} has expired")

    async def succeeded_task(self) -> None:
        await self._ended(await self._enqueue("echo", unique=Unique(self._id(), within=3600)))

    async def large_task(self) -> None:
        await self._ended(await self._enqueue("echo", PADDING))

    async def expired_task(self) -> None:
        await self._ended(task := await self._enqueue("brief"))
        await self._gone(self.mesh.keys.task(task.id))

    async def dead_task(self) -> None:
        await self._ended(await self._enqueue("fail"))

    async def dead_letter_without_record(self) -> None:
        await self._ended(task := await self._enqueue("fail", PADDING))
        shard = self.mesh.keys.shard_of(task.id)
        await self.mesh.store.command("DEL", self.mesh.keys.task(task.id))
        await self.mesh.store.command("ZADD", self.mesh.keys.index("task", "expiry", shard), 0, task.id)

    async def dead_task_that_blocks_its_key(self) -> None:
        await self._ended(await self._enqueue("fail-in-order", key=self._id()))

    async def delayed_and_queued_tasks(self) -> None:
        delayed = await self._enqueue("echo", delay=3600, deadline=7200)
        queued = await self._enqueue("unserved", priority="low", unique=self._id())
        key = self._id()
        await self._enqueue("echo", debounce=Debounce(3600, key=key))
        debounced = await self._enqueue("echo", debounce=Debounce(3600, key=key))
        self.open += [(task, task.cancel) for task in (delayed, queued, debounced)]

    async def running_task(self) -> None:
        task = await self._enqueue("hold", deadline=3600)
        await self._has_field(self.mesh.keys.task(task.id), "progress")
        self.open.append((task, None))

    async def tasks_held_by_a_limit(self) -> None:
        tasks = [await self._enqueue("hold-limited", key=self.name) for _ in range(3)]
        keys = self.mesh.keys
        for task in tasks:
            await self._has_field(keys.task(keys.work_of(task.id) if keys.shard_of(task.id) else task.id), "place")
        self.open += [(task, None) for task in tasks]

    async def succeeded_run(self) -> None:
        await self._ended(await self._start("call echo", "child call echo", "vote", "auction"))

    async def large_run(self) -> None:
        await self._ended(await self._start("call echo", text=PADDING))

    async def failed_run(self) -> None:
        await self._ended(await self._start("abandon", "child call fail"))

    async def archived_run(self) -> None:
        if self.mesh.store.external is not None:
            await self._ended(run := await self._start("child call echo", retention=0))
            await self._gone(self.mesh.keys.run(run.id))

    async def detached_child(self) -> None:
        await self._ended(run := await self._start("detach signal"))
        await self._awaits_signal(f"{run.id}:kid")

    async def replaced_run(self) -> None:
        first = await self._parked((await self._start("call echo", "signal")).id)
        await self._start("signal", id=first.id, on_conflict="replace")
        await self._awaits_signal(first.id)

    async def updated_run(self) -> None:
        run = await self._start("signal", deadline=3600)
        await run.update("note", text=self.name, id=self._id())
        await run.signal("unread", self.name + PADDING)
        await self._awaits_signal(run.id)

    async def paused_run(self) -> None:
        run = await self._parked((await self._start("signal")).id)
        await run.pause()
        await run.signal("go")
        self.open.append((run, run.resume))

    async def delayed_run(self) -> None:
        run = await self._start(delay=3600)
        self.open.append((run, run.cancel))

    async def run_with_a_question(self) -> None:
        run = await self._parked((await self._start("ask")).id)
        self.open.append((run, run.cancel))

    async def run_with_a_running_task(self) -> None:
        run = await self._parked((await self._start("call hold")).id)
        (target,) = (await run.head()).open.values()
        await self._has_field(self.mesh.keys.task(target.removeprefix("task ")), "progress")
        self.open.append((run, None))

    async def run_in_a_local_step(self) -> None:
        run = await self._start("step")
        await self._has_field(self.mesh.keys.run(run.id), "state", "running")
        self.open.append((run, None))

    async def finish(self) -> list[object]:
        """Let the open work finish, and return its results or errors."""
        for _, action in self.open:
            if action:
                await action()
        return list(await self.mesh.results([work for work, _ in self.open], raising=False, timeout=40))


STATES = [name for name, value in vars(Customer).items() if callable(value) and name[0] != "_" and name != "finish"]
