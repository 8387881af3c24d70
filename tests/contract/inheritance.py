"""Every way to start work, with its row of the inheritance table, and an agent that reports what the work has got."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from textwrap import fill
from typing import Any, NamedTuple

from streammesh import Agent, Ballot, Debounce, Mesh, Message, Run, TaskContext, Unique, injected, new_flow
from streammesh.wire import inheritance as table
from streammesh.wire.inheritance import OWN_HEADERS, RULES, Rule
from streammesh.wire.lineage import lineage

#: Longer than the deadline of any starter, so that an inherited deadline applies.
LONG = 3600
OPTIONS = ["yes", "no"]


class Seen(NamedTuple):
    tenant: str | None
    hops: int
    deadline: int | None
    key: str
    trace: str


async def _map(mesh: Mesh, way: str) -> None:
    async for _ in mesh.map("task", [{"way": way}]):
        pass


#: By name, the rule and a function of the client and that name.
BY_CLIENT: dict[str, tuple[Rule, Callable[[Mesh, str], Awaitable[Any]]]] = {
    "enqueue": (table.ENQUEUE, lambda mesh, way: mesh.enqueue("task", way=way)),
    "enqueue_many": (table.ENQUEUE, lambda mesh, way: mesh.enqueue_many("task", [{"way": way}])),
    "routed": (table.ENQUEUE, lambda mesh, way: mesh.enqueue("task", {"way": way}, to="probe")),
    "call": (table.CALL, lambda mesh, way: mesh.call("task", way=way)),
    "map": (table.CALL, _map),
    "request": (table.CALL, lambda mesh, way: mesh.request("message", way, to="probe", timeout=LONG)),
    "auction": (table.CALL, lambda mesh, way: mesh.auction("task", {"way": way}, window=30)),
    "auction without bids": (
        table.CALL,
        lambda mesh, way: mesh.auction("task", {"way": way}, bidders=[], fallback="queue"),
    ),
    "vote of roles": (table.CALL, lambda mesh, way: mesh.vote(way, OPTIONS, roles=["probe"])),
    "vote of processes": (table.CALL, lambda mesh, way: mesh.vote(way, OPTIONS, deadline=LONG)),
    "collect of roles": (table.CALL, lambda mesh, way: mesh.collect("message", way, roles=["probe"])),
    "collect of runs": (table.CALL, lambda mesh, way: mesh.collect("role-run", way, roles=["probe"])),
    "collect of processes": (table.CALL, lambda mesh, way: mesh.collect("message", way, timeout=LONG)),
    "start": (table.START, lambda mesh, way: mesh.start("run", way=way)),
    "send": (table.START, lambda mesh, way: mesh.send("probe", "message", way)),
    "broadcast": (table.START, lambda mesh, way: mesh.broadcast("message", way)),
    "publish": (table.START, lambda mesh, way: mesh.publish("news", {"way": way})),
    "unique": (table.SHARED_TASK, lambda mesh, way: mesh.enqueue("task", {"way": way}, unique=Unique(key="a"))),
    "debounce": (
        table.SHARED_TASK,
        lambda mesh, way: mesh.enqueue("task", {"way": way}, debounce=Debounce(0.01, key="b")),
    ),
    "unique call": (table.SHARED_CALL, lambda mesh, way: mesh.call("task", {"way": way}, unique=Unique(key="c"))),
    "signals": (table.SHARED_RUN, lambda mesh, way: mesh.start("run", {"way": way}, signals=[("go", 1)])),
}
BY_RUN: dict[str, tuple[Rule, Callable[[Run, str], Awaitable[Any]]]] = {
    "call": (table.RUN_CALL, lambda run, way: run.call("task", way=way)),
    "map": (table.RUN_CALL, lambda run, way: run.map("task", [{"way": way}])),
    "child": (table.RUN_CHILD, lambda run, way: run.child("run", way=way)),
    "start_child": (table.RUN_CHILD, lambda run, way: run.start_child("run", way=way)),
    "auction": (table.RUN_CHILD, lambda run, way: run.auction("task", {"way": way}, window=30)),
    "vote of roles": (table.RUN_CHILD, lambda run, way: run.vote(way, OPTIONS, roles=["probe"])),
    "vote of processes": (table.RUN_CHILD, lambda run, way: run.vote(way, OPTIONS)),
    "collect of roles": (table.RUN_CHILD, lambda run, way: run.collect("message", way, roles=["probe"])),
    "collect of runs": (table.RUN_CHILD, lambda run, way: run.collect("role-run", way, roles=["probe"])),
    "collect of processes": (table.RUN_CHILD, lambda run, way: run.collect("message", way)),
}


def look(headers: Any = None, **fields: Any) -> Seen:
    """Describe the work that is running. ``fields`` may have its ``deadline`` and ``key``."""
    line = lineage.get()
    assert line is not None
    assert OWN_HEADERS.isdisjoint(headers or ())
    deadline = fields.get("deadline", line.deadline)
    tenant = (line.headers if headers is None else headers).get("tenant")
    return Seen(tenant, line.hops, deadline and int(deadline), fields.get("key") or "", line.trace)


async def start_everything(fresh: bool, mesh: Mesh = injected) -> None:
    with new_flow() if fresh else nullcontext():
        for way, (_, start) in BY_CLIENT.items():
            await start(mesh, way)


def in_thread(context: TaskContext, fresh: bool) -> None:
    with new_flow() if fresh else nullcontext():
        context.run(start_everything(False, context.mesh))


def in_process(fresh: bool, url: str, namespace: str) -> None:
    async def connected() -> None:
        async with Mesh.connect(url, namespace=namespace) as mesh:
            await start_everything(fresh, mesh)

    asyncio.run(connected())


def starter(mesh: Mesh) -> Agent:
    """Return an agent with each kind of code that can start work."""
    agent = Agent("starter")
    agent.capability("coroutine", retries=0)(start_everything)
    agent.capability("thread", retries=0)(in_thread)
    agent.capability("process", retries=0, isolation="process")(in_process)

    @agent.batch("batch", wait=0.01)
    def batch(payloads: list[dict], contexts: list[TaskContext]) -> list:
        return [contexts[0].run(start_everything(False, mesh))]

    @agent.on("start")
    async def on_message(message: Message) -> None:
        await start_everything(message.payload, mesh)

    @agent.votes("start")
    async def on_ballot(ballot: Ballot) -> str:
        await start_everything(ballot.payload, mesh)
        return "yes"

    @agent.workflow("step")
    async def step(run: Run, fresh: bool) -> None:
        await run.step(start_everything, fresh)

    @agent.workflow("commands")
    async def commands(run: Run) -> None:
        for way, (_, start) in BY_RUN.items():
            await start(run, way)

    return agent


def probe(mesh: Mesh, seen: dict[str, Seen]) -> Agent:
    """Return an agent with each kind of work that can be started, which reports to ``seen`` by its way."""
    agent = Agent("probe")

    async def terms(key: str) -> dict[str, Any]:
        return dict(zip(("deadline", "key"), await mesh.store.command("HMGET", key, "deadline", "key"), strict=True))

    @agent.topic("news")
    @agent.capability("task")
    async def task(context: TaskContext, way: str) -> None:
        headers = {"tenant": context.headers.get("tenant")} if way == "failure" else context.headers
        seen[way] = look(headers, deadline=context.deadline, key=context.key)

    @agent.capability("doomed", retries=0, on_failure="task")
    async def doomed(way: str) -> None:
        raise OSError("the disk is full")

    @agent.on("message")
    async def on_message(message: Message) -> None:
        vote = message.headers.get("vote")
        seen[message.payload] = look(
            message.headers, **(await terms(mesh.keys.vote(vote)) if vote else {"deadline": message.deadline})
        )

    @agent.votes()
    async def on_ballot(ballot: Ballot) -> str:
        seen[ballot.question] = look(**await terms(mesh.keys.vote(ballot.vote)))
        return "yes"

    async def report(way: str, id: str, headers: dict[str, str], vote: str = "") -> None:
        fields = await terms(mesh.keys.run(id))
        if vote:
            fields["deadline"] = (await terms(mesh.keys.vote(vote)))["deadline"]
        seen[way] = look(headers, **fields)

    @agent.workflow("run")
    async def workflow(run: Run, way: str) -> None:
        await run.step(report, way, run.id, dict(run.headers))

    async def vote_of(id: str) -> str:
        return (await mesh.run(id).head()).fields["causation"]

    @agent.on("role-run")
    async def role_run(run: Run, message: Message) -> None:
        await run.step(report, message.payload, run.id, dict(run.headers), await run.step(vote_of, run.id))

    return agent


def page() -> Iterator[str]:
    """Yield the section of docs/reference/contract.md with the table."""
    yield "\n## Inheritance\n\nWork inherits these values from the task, step, message or run that starts it.\n"
    yield "| Started work | Headers | Hops | Deadline | Key | Trace |\n|---|---|---|---|---|---|"
    for rule in RULES.values():
        hops = "reset" if rule.hops is None else f"+{rule.hops}" if rule.hops else "same"
        headers, *others = ("yes" if flag else "no" for flag in (rule.headers, rule.deadline, rule.key, rule.trace))
        yield f"| {' | '.join((rule.work, headers, hops, *others))} |"
    own = ", ".join(f"`{name}`" for name in sorted(OWN_HEADERS))
    yield f"""
- The table applies to steps and to all handlers, including those in threads and worker processes.
- A call's `headers=` add to or override single headers. Priority and durability never pass.
{fill(f"- These headers describe one task, so its code does not pass them on: {own}.", 120, subsequent_indent="  ")}
- If a handler's or step's call would exceed 64 headers or 65,536 characters, the longest inherited headers are left
  out, and the agent logs a warning.
- A schedule inherits nothing. Background code that outlives its handler passes no headers.
- A run that reaches its deadline cancels its work. The tasks of a run that a client has started are at hop 0.
- If you set [`mesh.boundaries.hops`](../agents/messaging.md#flow-limits), enqueued tasks use a hop too."""
