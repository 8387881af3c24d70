"""The ways in which work gets a second life, and the one rule that holds after each of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import pytest

from streammesh.errors import ResultTimeout
from streammesh.wire.lineage import Lineage, lineage
from tests.contract.jobs import Job
from tests.contract.lab import Lab
from tests.support.eventually import eventually

HOPS = 5
RETENTION = 100
ADA = {"customer": "ada"}


class NotReplayed(Exception):
    """A replay or a task's retry has returned the reason why it changes nothing."""


@contextmanager
def in_a_flow() -> Iterator[None]:
    """Start work as a handler does that is `HOPS` hops into a flow."""
    token = lineage.set(Lineage("origin", "origin", hops=HOPS, headers=ADA))
    try:
        yield
    finally:
        lineage.reset(token)


async def start(lab: Lab, text: str, **options: Any) -> Job:
    # An auction can only inherit its headers.
    if lab.kind.name != "auction":
        options["headers"] = ADA
    with in_a_flow():
        return await lab.start(text=text, fatal=True, reports=True, **options)


@dataclass(frozen=True)
class Life:
    """``begin`` takes a job that has ended, and returns its second life. That is the same work, or ``is_new``."""

    name: str
    begin: Callable[[Job], Awaitable[Job]]
    is_new: bool = False
    follows_failure: bool = True

    async def check(self, lab: Lab) -> None:
        """The handler runs once more, with the same headers. The result and the chunks are only from that execution.

        After a retry or replay, the work keeps its idempotency key and hop count, and a task's attempt number only
        increases. A fork or a reused ID is new work, with a new idempotency key.
        """
        await lab.serve(**({} if lab.kind.has_run and not lab.kind.is_shared else {"retention": RETENTION}))
        if self.follows_failure:
            lab.begin_outage()
        job = await start(lab, "two lamps")
        assert bool(await job.error()) == self.follows_failure
        await job.ended()
        await eventually(lab.is_idle)
        lab.end_outage()
        lab.hold()
        job = await self.begin(job)
        with pytest.raises(ResultTimeout):
            await job.result(0.02)
        await job.started(2)
        lab.release()
        assert await job.result() == "first 2"
        await lab.finish()
        first, second, *more = lab.events("start")
        assert not more
        if lab.kind.name != "role":
            assert await job.chunks(discards=not self.is_new) == ["first 2", job.payload["job"]["text"]]
        assert second["headers"].get("customer") == "ada"
        if first["key"]:
            assert (second["key"] != first["key"]) == self.is_new
        if not self.is_new:
            assert second["hops"] == first["hops"]
            # A retried run opens another auction or vote, whose task has another ID.
            if second["id"] == first["id"] or self.name != "retry" or lab.kind.name not in ("run's auction", "role"):
                assert second["id"] == first["id"]
                assert first["attempt"] is None or second["attempt"] > first["attempt"]
            assert [letter async for letter in lab.mesh.dead.letters(lab.kind.capability)] == []


LIVES: dict[str, Life] = {}


def life(name: str, **details: bool) -> Callable:
    return lambda begin: LIVES.setdefault(name, Life(name, begin, **details)).begin


def as_task(job: Job, status: str) -> Job:
    """A vote or auction that has ended keeps its outcome, so only the task shows the second life."""
    if not status.startswith("ok"):
        raise NotReplayed(status)
    return replace(job, handle=None)


@life("retry")
async def retry(job: Job) -> Job:
    """`run retry` continues the failed run. For work without a run, `task retry` runs the task again."""
    if job.lab.kind.has_run:
        await job.lab.client.run(job.handle.id).retry()
        return job
    (status,) = await job.lab.client.queue.retry([(await job.work()).id])
    return as_task(job, status)


@life("replay")
async def replay(job: Job) -> Job:
    """`dead replay` runs the dead letter again. A vote or auction that has ended keeps its outcome."""
    dead = job.lab.client.dead
    return as_task(job, await dead.replay(await dead.letter((await job.work()).id)))


@life("fork", is_new=True)
async def fork(job: Job) -> Job:
    """`run fork` starts a new run from the failed step."""
    path = next(record["path"] for record in await job.handle.history() if record.get("path"))
    earlier = (await job.work()).id
    handle = await job.lab.client.run(job.handle.id).fork(path, id=f"{job.handle.id}:fork")
    return replace(job, handle=handle, earlier=earlier)


@life("reused ID", is_new=True, follows_failure=False)
async def reuse(job: Job) -> Job:
    """New work takes the ID after the task record has expired, or with `on_conflict="again"`."""
    lab = job.lab
    await lab.remove_schedules()
    # An auction and a dead task keep their IDs for longer. In the other kinds, whatever outlives the record remains.
    await lab.age(8 * 86_400 if lab.kind.name in ("auction", "failure") else RETENTION)
    return await start(lab, "a desk", id=job.id, **({"on_conflict": "again"} if lab.kind.has_run else {}))
