"""Follows the audit tail of the mesh, one task until it has ended, and agents that join and leave."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from streammesh.cli.output import Output

if TYPE_CHECKING:
    from datetime import datetime

    from streammesh.client.mesh import Mesh
    from streammesh.runs.handle import RunHandle
    from streammesh.tasks.handle import Task
    from streammesh.tasks.result_stream import Chunk, Restarted


#: Seconds between two reads of one task: its progress is written, but not announced.
LOOK = 0.25


async def last_of(mesh: Mesh, stream: str) -> str:
    """The id of the newest entry: later entries are new."""
    newest = await mesh.store.look("XREVRANGE", stream, "+", "-", "COUNT", 1)
    return str(newest[0][0]) if newest else "0-0"


async def entries_after(mesh: Mesh, stream: str, last: str) -> AsyncIterator[tuple[str, dict[str, str]]]:
    """Entries of a stream as they come, for ever; blocking reads, no polling."""
    from streammesh.store.stream_tail import Tail

    tail = Tail(mesh.store, "tail", {stream: last})
    while True:
        for _, entry, flat in await tail.next(500):
            tail.cursors[stream] = entry
            yield entry, dict(zip(flat[::2], flat[1::2], strict=True))


async def events(
    mesh: Mesh,
    out: Output,
    capability: str | None,
    since: datetime | None,
    follow: bool,
    *,
    kind: str | None = None,
    correlation: str | None = None,
) -> None:
    """Print the audit tail from ``since`` on, or from now on, of all shards; ``kind`` 'task.' selects all
    events of tasks."""

    types: set[str] = set()

    def shown(entry: str, fields: Mapping[str, str]) -> None:
        said = fields.get("type", "")
        types.add(said)
        if kind and not (said.startswith(kind) if kind.endswith(".") else said == kind):
            return
        if not correlation or fields.get("correlation") == correlation:
            _event(out, entry, fields, capability)

    start = None if since is None else max(0, int(since.timestamp() * 1000))

    async def one(shard: int) -> None:
        stream = mesh.keys.events(shard)
        last = await last_of(mesh, stream)
        if start is not None or not follow:
            past = await mesh.store.command("XRANGE", stream, start if start is not None else "-", last)
            for entry, flat in past if last != "0-0" else ():
                shown(entry, dict(zip(flat[::2], flat[1::2], strict=True)))
        if follow:
            async for entry, fields in entries_after(mesh, stream, last):
                shown(entry, fields)

    await asyncio.gather(*(one(shard) for shard in range(mesh.keys.shards)))
    if kind and not any(said.startswith(kind) if kind.endswith(".") else said == kind for said in types):
        out.note(f"no event of type {kind} is kept; there are: {', '.join(sorted(types)) or 'none'}")


def _event(out: Output, entry: str, fields: Mapping[str, str], capability: str | None) -> None:
    if capability and fields.get("capability") != capability:
        return
    if out.json:
        out.lines([{"entry": entry, **fields}])
        return
    rest = " ".join(
        f"{name}={fields[name]}" for name in fields if name not in ("type", "at", "msg") and fields[name] != ""
    )
    msg = f": {fields['msg']}" if fields.get("msg") else ""
    kind = fields.get("type", "")
    shown = out.style(kind.ljust(14), fg="red" if kind.endswith((".dead", ".died", "_lost")) else "cyan")
    out.line(f"{out.moment(fields.get('at') or entry.partition('-')[0])}  {shown}  {rest + msg}")


async def until_ended(mesh: Mesh, out: Output, id: str) -> int:
    """Print every change of a task until it has ended; 0 when it succeeded, else 1."""
    seen: tuple[Any, ...] | None = None
    while True:
        record = await mesh.queue.record(id)
        now = (record.state, record.attempt, record.agent, record.fields.get("progress"), record.error)
        if now != seen:
            seen = now
            if out.json:
                from streammesh.cli.views.task_json import record_json

                out.lines([record_json(record)])
            else:
                parts = [f"attempt={record.attempt}" if record.attempt else "", record.agent]
                parts += [f"progress={record.fields['progress']}" if "progress" in record.fields else "", record.error]
                out.line(f"{out.state(record.state)}  {'  '.join(part for part in parts if part)}".rstrip())
        if record.state.final:
            return 0 if record.state == "succeeded" else 1
        await asyncio.sleep(LOOK)


async def chunks(out: Output, handle: Task[Any] | RunHandle[Any], after: str) -> int:
    """Print what a task or run gives out until it has ended; returns the exit code for how it ended."""
    from streammesh.cli.exit_codes import code_of
    from streammesh.errors import RunCancelled, RunFailed, StreamGap, TaskError, TaskNotFound

    more = True
    while more:
        try:
            await _print(out, handle.stream(after))
            more = False
        except StreamGap as gap:
            out.warn(str(gap))
            after, more = gap.cursor, gap.cursor != ""
    try:
        await handle.result()
    except TaskNotFound:
        raise
    except (TaskError, RunFailed, RunCancelled) as error:
        out.bad(f"{handle.id} did not succeed: {error}")
        return code_of(error)
    return 0


async def _print(out: Output, parts: AsyncIterator[Chunk | Restarted]) -> None:
    """Texts as they are, one behind the other; any other value as a line of JSON."""
    from streammesh.tasks.result_stream import Restarted

    # Whether a text stands in the last line, which has no end yet.
    begun = False
    try:
        async for part in parts:
            void = isinstance(part, Restarted)
            value = None if isinstance(part, Restarted) else part.value
            if out.json:
                said = {"restarted": True} if void else {"value": value}
                out.lines([{**said, "attempt": part.attempt, "step": part.step, "cursor": part.cursor}])
            elif isinstance(value, str):
                out.part(value)
                begun = not value.endswith("\n") if value else begun
            else:
                if begun:
                    out.line()
                    begun = False
                if void:
                    of = f" of {part.step}" if part.step else ""
                    out.note(f"attempt {part.attempt}{of} begins: what it gave out before is void")
                else:
                    out.result(value)
    finally:
        if begun:
            out.line()
