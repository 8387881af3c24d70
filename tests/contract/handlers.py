"""The handlers of the contract tests. A job's payload tells its handler how to behave.

They report to a file and obey files, because they also run in worker processes and in agents that a test kills.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from streammesh import Message, Reject, TaskContext, idempotency_key, injected
from streammesh.errors import ConfigError
from streammesh.wire.lineage import lineage


class Unavailable(Exception):
    pass


class OutOfStock(Reject):
    pass


class Catalog:
    edition = "spring"


async def open_catalog() -> AsyncIterator[Catalog]:
    yield Catalog()


def note(folder: str | Path, event: str, **details: Any) -> None:
    with Path(folder, "events").open("a") as events:
        events.write(json.dumps({"event": event, **details}) + "\n")


def read_events(folder: str | Path, event: str) -> list[dict]:
    path = Path(folder, "events")
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [found for found in map(json.loads, lines) if found["event"] == event]


def _answer(job: dict) -> str:
    """Name the job's latest start, such as "first 2". This tells the output of one start from that of another."""
    return f"{job['name']} {sum(start['name'] == job['name'] for start in read_events(job['folder'], 'start'))}"


def _begin(
    job: dict, id: str, headers: Mapping[str, str], catalog: Catalog | None, emit: Callable | None, attempt: int | None
) -> None:
    seen = {"id": id, "headers": dict(headers), "edition": catalog and catalog.edition, "attempt": attempt, "key": None}
    with suppress(ConfigError):
        seen["key"] = idempotency_key()
    note(job["folder"], "start", name=job["name"], hops=(flow := lineage.get()) and flow.hops, **seen)
    if job["reports"] and emit:
        emit(_answer(job))
        emit(job["text"])


def _begin_task(job: dict, context: TaskContext, catalog: Catalog | None) -> None:
    _begin(job, context.id, context.headers, catalog, context.emit, context.attempt)
    if job["reports"]:
        context.progress(1, 2)


def _is_held(job: dict) -> bool:
    folder = Path(job["folder"])
    return (job["held"] or (folder / "held").exists()) and not (folder / "released").exists()


def _end(job: dict) -> str | Exception:
    outage = Path(job["folder"], "outage")
    if job.get("fails") == "once" and outage.exists():
        outage.unlink()
    elif job.get("fails") == "for good":
        return OutOfStock("sold out", data={"left": 0})
    elif not outage.exists():
        return _answer(job)
    return Unavailable("the supplier is down")


def _result(job: dict) -> str:
    if isinstance(result := _end(job), Exception):
        raise result
    return result


def task_with_catalog(context: TaskContext, job: dict, catalog: Catalog = injected) -> str:
    _begin_task(job, context, catalog)
    while _is_held(job) and not context.cancel_requested:
        time.sleep(0.01)
    return _result(job)


def task(context: TaskContext, job: dict) -> str:
    return task_with_catalog(context, job, None)


def batch_with_catalog(payloads: list[dict], contexts: list[TaskContext], catalog: Catalog = injected) -> list:
    calls = [(payload["job"], context) for payload, context in zip(payloads, contexts, strict=True)]
    for job, context in calls:
        _begin_task(job, context, catalog)
    while any(_is_held(job) and not context.cancel_requested for job, context in calls):
        time.sleep(0.01)
    return [_end(job) for job, _ in calls]


def batch(payloads: list[dict], contexts: list[TaskContext]) -> list:
    return batch_with_catalog(payloads, contexts, None)


async def step_with_catalog(
    job: dict, id: str, headers: Mapping[str, str], emit: Callable | None, catalog: Catalog = injected
) -> str:
    _begin(job, id, headers, catalog, emit, None)
    while _is_held(job):  # noqa: ASYNC110 (another process ends the wait)
        await asyncio.sleep(0.01)
    return _result(job)


async def step(job: dict, id: str, headers: dict[str, str], emit: Callable) -> str:
    return await step_with_catalog(job, id, headers, emit, None)


async def answer_with_catalog(message: Message, catalog: Catalog = injected) -> str:
    return await step_with_catalog(message.payload["job"], message.id, message.headers, None, catalog)


async def answer(message: Message) -> str:
    return await answer_with_catalog(message, None)
