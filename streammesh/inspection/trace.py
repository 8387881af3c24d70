"""Builds the trace of a flow: a tree of every task, message, run, vote and auction that one call caused.

The sources are the flow's log (kept for a day), task records, journals and events. If a node has expired, its children
are attached to the root, so a trace is always a single tree.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from streammesh.errors import MeshError, PayloadError, RunNotFound, TaskNotFound
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.serialization import codec
from streammesh.store.lenient_replies import entries_of, fields_of, list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.names import known_id

#: How many recent events are searched per shard.
EVENTS_SEARCHED = 10_000
#: The size at which a trace stops following child runs.
MAX_NODES = 20_000
#: Deeper nodes become siblings, because a task that enqueues its next page makes a chain of thousands.
MAX_DEPTH = 24


@dataclass(slots=True)
class Traced:
    """A node of a trace. `kind` is `task`, `message`, `run`, `step`, `vote`, `auction`, or `flow` for an unknown root.

    `by` is the sender or starter, and `agents` are the agents that ran or received it. Times are in ISO 8601 format.
    """

    kind: str
    id: str
    name: str = ""
    state: str = ""
    by: str = ""
    to: str = ""
    at: str = ""
    ended: str = ""
    causation: str = ""
    error: str = ""
    agents: list[str] = field(default_factory=list)
    children: list[Traced] = field(default_factory=list)

    def walk(self) -> Iterator[Traced]:
        """Yield this node and its descendants, parents first."""
        stack = [self]
        while stack:
            node = stack.pop()
            yield node
            stack += reversed(node.children)

    def json(self) -> dict[str, Any]:
        """Return the subtree as JSON-compatible data, omitting empty fields."""
        names = ("kind", "id", "name", "state", "by", "to", "at", "ended", "causation", "error", "agents")
        flat = {name: getattr(self, name) for name in names if getattr(self, name)}
        return flat | {"children": [child.json() for child in self.children]}


class Traces:
    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._steps = RunHistory(store, keys)

    async def read(self, id: str) -> Traced:
        """Return the trace that the task, run or correlation `id` belongs to. Raises `TaskNotFound`."""
        known_id(id, "correlation id")
        fields = await self._hash(self._keys.task(id)) or await self._hash(self._keys.run(id))
        root = fields.get("correlation") or id
        found: dict[str, Traced] = {}
        flows, seen = [root], {root}
        for flow in flows:
            await self._flow(flow, found)
            fresh = [node for node in list(found.values()) if node.kind == "run" and node.id not in seen]
            if flow not in found and (kind := await self._kind_of(flow)):
                found[flow] = Traced(kind, flow)
                fresh += [found[flow]] if kind == "run" else []
            for run in fresh:
                seen.add(run.id)
                flows.append(run.id)
                await self._run(run, found)
            if len(found) > MAX_NODES:
                break
        await self._events(seen, found)
        await self._records(found)
        if not found and not await self._kind_of(root):
            raise TaskNotFound(f"no trace found for {id}: it never existed in this mesh, or it has expired")
        return _tree(root, found)

    async def _hash(self, key: str) -> dict[str, str]:
        return fields_of(await self._store.look("HGETALL", key))

    async def _kind_of(self, id: str) -> str:
        """Return `run` or `task` if such a record exists, or else ''."""
        if await self._store.command("EXISTS", self._keys.run(id)):
            return "run"
        return "task" if await self._store.command("EXISTS", self._keys.task(id)) else ""

    async def _flow(self, flow: str, found: dict[str, Traced]) -> None:
        """Add the nodes that the Lua scripts recorded in the flow's log."""
        heard = []
        for shard in range(self._keys.shards):
            for text in list_of(await self._store.look("LRANGE", self._keys.flow(flow, shard), 0, -1)):
                line = {"id": flow} | _line(text)
                if "heard" in line:
                    heard.append(line)
                    continue
                kind = next((key for key in ("message", "task", "run") if key in line), "")
                if not line["id"] or not kind:
                    continue
                found.setdefault(
                    line["id"],
                    Traced(
                        kind,
                        line["id"],
                        line[kind],
                        "sent" if kind == "message" else "",
                        line.get("by", ""),
                        line.get("to", ""),
                        line.get("at", ""),
                        causation=line.get("causation", ""),
                    ),
                )
        for line in heard:
            node = found.get(line["id"])
            if node is not None:
                node.state, node.ended, node.error = (
                    line.get("state", "replied"),
                    line.get("at", ""),
                    line.get("error", ""),
                )
                if line["heard"] not in ("", *node.agents):
                    node.agents.append(line["heard"])

    async def _run(self, run: Traced, found: dict[str, Traced]) -> None:
        """Add a run's tasks, child runs and local steps."""
        try:
            history = await self._steps.read(run.id)
        except RunNotFound:
            return
        except MeshError as error:
            run.error = run.error or str(error)
            return
        head = history.head.fields
        run.name, run.state, run.error = head.get("capability", ""), head.get("state", ""), head.get("error", "")
        run.at, run.ended = head.get("started_at", ""), head.get("finished_at", "")
        run.causation = run.causation or head.get("parent") or head.get("causation", "")
        for step in history.steps:
            kind = {"call": "task", "child": "run"}.get(step.what, step.what)
            if kind in ("task", "run") and step.id:
                node = found.setdefault(step.id, Traced(kind, step.id, step.name))
                node.causation = run.id
            elif kind == "step":
                id = f"{run.id}:{step.path}"
                found[id] = Traced("step", id, step.name, step.state, error=step.error, causation=run.id)

    async def _events(self, flows: set[str], found: dict[str, Traced]) -> None:
        """Add votes and auctions, whose events carry the correlation ID."""
        for shard in range(self._keys.shards):
            entries = entries_of(
                await self._store.look("XREVRANGE", self._keys.events(shard), "+", "-", "COUNT", EVENTS_SEARCHED)
            )
            for _, event in reversed(entries):
                kind, _, what = event.get("type", "").partition(".")
                id = event.get(kind, "")
                if kind not in ("vote", "auction") or event.get("correlation") not in flows or not id:
                    continue
                cause = event.get("causation", "")
                name = event.get("question") or event.get("capability", "")
                node = found.setdefault(id, Traced(kind, id, name, at=event.get("at", "")))
                if not node.causation and cause != id:
                    node.causation = cause
                node.state = event.get("outcome") or event.get("state") or what
                if event.get("agent") and event["agent"] not in node.agents:
                    node.agents.append(event["agent"])

    async def _records(self, found: dict[str, Traced]) -> None:
        """Fill in task nodes from their records."""
        tasks = [node for node in found.values() if node.kind == "task"]
        names = ("capability", "state", "agent", "error", "enqueued_at", "finished_at", "causation")
        for start in range(0, len(tasks), 1000):
            batch = tasks[start : start + 1000]
            replies = await self._store.commands([("HMGET", self._keys.task(node.id), *names) for node in batch])
            for node, reply in zip(batch, replies, strict=True):
                if not list_of(reply) or not reply[1]:
                    node.state = node.state or "gone"
                    continue
                capability, state, agent, error, at, ended, cause = (text or "" for text in reply)
                node.name, node.state, node.error, node.at, node.ended = (
                    capability or node.name,
                    state,
                    error,
                    at or node.at,
                    ended,
                )
                node.agents = [agent] if agent else []
                node.causation = node.causation or cause


def _line(text: str) -> dict[str, str]:
    """Parse a line of a flow's log. An invalid line gives an empty dict."""
    try:
        return {name: value for name, value in codec.decode_object(text).items() if isinstance(value, str)}
    except PayloadError:
        return {}


def _tree(root: str, found: dict[str, Traced]) -> Traced:
    """Link the nodes into a tree. Nodes with an unknown or cyclic cause are attached to the root."""
    top = found.pop(root, None) or Traced("flow", root)
    ordered = sorted(found.values(), key=lambda node: (node.at or "9", node.id))
    caused: defaultdict[str, list[Traced]] = defaultdict(list)
    for node in ordered:
        caused[node.causation if node.causation in found else root].append(node)
    parents: dict[str, Traced] = {}
    stack = [(node, top, 1) for node in caused[root]]
    while stack:
        node, parent, depth = stack.pop()
        parents[node.id] = parent
        stack += ((child, node if depth < MAX_DEPTH else parent, depth + 1) for child in caused[node.id])
    for node in ordered:
        parents.get(node.id, top).children.append(node)
    return top
