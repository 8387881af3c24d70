"""A LangGraph graph under `run_graph`, compared with the same graph on LangGraph's SQLite checkpointer.

A turn is a scripted model node, a router and one tool call with a result of 1 kB. Both stores write to the same disk.
They are compared twice: with an fsync for every write, and with settings that survive only the crash of a process.
`run_graph` waits for each write, as LangGraph does with ``durability="sync"``. By default, LangGraph does not wait.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Server, quiet
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, Run
from streammesh.testing import working

#: Redis's ``appendfsync`` -> the closest ``PRAGMA synchronous`` of SQLite in WAL mode. FULL is SQLite's default.
FSYNC = {"everysec": "NORMAL", "always": "FULL"}
#: LangGraph's ``durability``. The first is its default.
DURABILITIES = ("async", "sync")


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Time whole runs of each length, taking turns in one process."""
    if not find_spec("langgraph") or not find_spec("langgraph.checkpoint.sqlite"):
        say("langgraph: skipped, because langgraph-checkpoint-sqlite is not installed")
        return []
    found: dict[str, list[float]] = defaultdict(list)
    for number in range(size.rounds):
        say(f"langgraph, round {number + 1} of {size.rounds}")
        quiet(size.patience)
        with Server() as server:
            child = server.child("graph", folder=server.folder, lengths=size.graph_turns).ready()
            child.say("go")
            for name, value in child.hear(900).items():
                found[name].append(value)

    def compared(name: str, unit: str, key: str, durability: str) -> Figure:
        floor, floors = f"SQLite, durability={durability}", found[f"{key} {durability}"]
        return Figure.shown(name, unit, found[f"{key} run_graph"], floor=floor, floors=floors)

    figures = []
    for turns in size.graph_turns:
        for fsync in FSYNC:
            name = f"{turns} turns, appendfsync {fsync}"
            figures += [compared(name, "ms", f"time {turns} {fsync}", durability) for durability in DURABILITIES]
        figures.append(compared(f"{turns} turns, CPU with Redis", "ms", f"cpu {turns} everysec", "async"))
        figures.append(compared(f"{turns} turns, stored", "kB", f"stored {turns} everysec", "async"))
    return figures


def _builder() -> Any:
    from langchain_core.messages import AIMessage
    from langchain_core.tools import tool
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    @tool
    async def read(page: int) -> str:
        """Return a page."""
        return secrets.token_hex(500)

    async def model(state: Any) -> dict[str, Any]:
        turn, turns = len(state["messages"]) // 2, int(state["messages"][0].content)
        calls = [{"name": "read", "args": {"page": turn}, "id": f"call{turn}"}] if turn < turns else []
        return {"messages": [AIMessage("" if calls else "done", tool_calls=calls)]}

    builder = StateGraph(MessagesState).add_node("model", model).add_node("tools", ToolNode([read]))
    return builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")


def _arguments(turns: int) -> tuple[Any, Any]:
    return {"messages": [("user", str(turns))]}, {"recursion_limit": 2 * turns + 2}


async def _timed(mesh: Mesh, turns: int, count_messages: Callable[[], Awaitable[int]]) -> dict[str, float]:
    async def cpu() -> float:
        info = await mesh.store.command("INFO", "cpu")
        fields = dict(line.split(":") for line in info.split() if ":" in line)
        return time.process_time() + float(fields["used_cpu_user"]) + float(fields["used_cpu_sys"])

    used, began = await cpu(), time.perf_counter()
    if (count := await count_messages()) != 2 * turns + 2:
        raise RuntimeError(f"{turns} turns ended with {count} messages")
    return {"time": (time.perf_counter() - began) * 1000, "cpu": (await cpu() - used) * 1000}


async def _on_mesh(mesh: Mesh, turns: int) -> dict[str, float]:
    id = secrets.token_hex(8)

    async def count_messages() -> int:
        return await (await mesh.start("chat", turns=turns, id=id)).result(600)

    found = await _timed(mesh, turns, count_messages)
    keys = await mesh.store.command("KEYS", f"*:{id}")
    sizes = [await mesh.store.command("MEMORY", "USAGE", key, "SAMPLES", 0) or 0 for key in keys]
    return found | {"stored": sum(sizes) / 1000}


async def _on_sqlite(mesh: Mesh, turns: int, folder: str, fsync: str, durability: str) -> dict[str, float]:
    from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

    path, (input, config) = Path(folder) / "checkpoints.db", _arguments(turns)
    async with AsyncSqliteSaver.from_conn_string(str(path)) as saver:
        await saver.setup()
        await saver.conn.execute(f"PRAGMA synchronous={FSYNC[fsync]}")
        graph = _builder().compile(checkpointer=saver).with_config(configurable={"thread_id": "chat"})

        async def count_messages() -> int:
            return len((await graph.ainvoke(input, config, durability=durability))["messages"])

        found = await _timed(mesh, turns, count_messages)
    found["stored"] = (await asyncio.to_thread(path.stat)).st_size / 1000
    await asyncio.to_thread(path.unlink)
    return found


async def serve(
    url: str, say: Callable[[Any], None], heard: Callable[[], Awaitable[str]], *, folder: str, lengths: list[int]
) -> None:
    """Take one round of measurements. The client shares the agent's process."""
    from streammesh.integrations.langgraph import run_graph

    agent, graph, found = Agent("graphs"), _builder().compile(), {}

    @agent.workflow("chat")
    async def chat(run: Run, turns: int) -> int:
        return len((await run_graph(run, graph, *_arguments(turns)))["messages"])

    async with Mesh.connect(url) as mesh, working(mesh, agent):
        say("ready")
        await heard()
        for fsync in FSYNC:
            await mesh.store.command("CONFIG", "SET", "appendfsync", fsync)
            ways = {"run_graph": _on_mesh} | {
                durability: partial(_on_sqlite, folder=folder, fsync=fsync, durability=durability)
                for durability in DURABILITIES
            }
            # The first length is measured twice, because its first runs fill caches.
            for turns in [lengths[0], *lengths]:
                for way, execute in ways.items():
                    for name, value in (await execute(mesh, turns)).items():
                        found[f"{name} {turns} {fsync} {way}"] = value
        say(found)


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"graph": serve}
