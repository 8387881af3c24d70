"""Checks each row of the inheritance table for each kind of code that starts work."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest

from streammesh import Agent
from streammesh.wire import inheritance as table
from streammesh.wire.lineage import Lineage, lineage, trace_of
from tests.contract.inheritance import BY_CLIENT, BY_RUN, OPTIONS, Seen, probe, starter
from tests.contract.kinds import database
from tests.support.eventually import eventually

pytestmark = pytest.mark.parametrize("mesh", [1, 4], ids=["one-shard", "four-shards"], indirect=True)

HEADERS = {"tenant": "acme", "schedule": "nightly"}
TRACE, HOPS = trace_of("origin"), 3


@contextmanager
def from_a_flow(hops):
    """Give the work that the test starts a hop count and a trace."""
    token = lineage.set(Lineage("origin", "origin", TRACE, hops, headers={"tenant": "acme"}))
    try:
        yield
    finally:
        lineage.reset(token)


def soon():
    moment = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=600)
    return moment, int(moment.timestamp() * 1000)


async def check(seen, rules, deadline):
    """``deadline`` is the one that the starter can pass on."""
    await eventually(lambda: seen.keys() >= rules.keys(), what="all work has reported")
    for way, rule in rules.items():
        work: Seen = seen[way]
        found = work.tenant, deadline is not None and work.deadline == deadline, work.key, work.trace == TRACE
        expected = "acme" if rule.headers else None, deadline is not None and rule.deadline, "acme" * rule.key
        assert found == (*expected, rule.trace), way
        assert work.hops == (0 if rule.hops is None else HOPS + rule.hops), way


async def start(mesh, kind, fresh):
    """Run the starter at hop `HOPS`, and return the deadline that it can pass on."""
    moment, deadline = soon()
    options = {"headers": HEADERS, "key": "acme", "deadline": moment}
    with from_a_flow(HOPS - 1):
        if kind == "step":
            await (await mesh.start(kind, {"fresh": fresh}, **options)).result(60)
        elif kind == "request":
            lineage.set(lineage.get()._replace(deadline=deadline))
            await mesh.request("start", fresh, timeout=3600)
        elif kind in ("role", "voter"):
            roles = ["starter"] if kind == "role" else None
            decision = await mesh.vote("Go?", OPTIONS, topic="start", payload=fresh, roles=roles, deadline=60)
            assert decision.winner == "yes"
        elif kind == "collected":
            await mesh.collect("start", fresh, headers=HEADERS, timeout=60)
        else:
            connection = {"url": mesh.url, "namespace": mesh.namespace} if kind == "process" else {}
            await mesh.call(kind, {"fresh": fresh, **connection}, timeout=60, **options)
    return deadline if kind in ("coroutine", "thread", "process", "request", "batch") else None


@pytest.mark.parametrize(
    ("kind", "fresh"),
    [
        *(
            (kind, False)
            for kind in ("coroutine", "thread", "process", "step", "request", "role", "voter", "collected")
        ),
        *((kind, True) for kind in ("coroutine", "thread", "step")),
        ("batch", False),
    ],
)
async def test_work_of_a_client(mesh, serve, kind, fresh):
    seen = {}
    await serve(probe(mesh, seen))
    await serve(starter(mesh))
    await mesh.topics.declare("news", "task")
    deadline = await start(mesh, kind, fresh)
    whole = table.FROM_BATCH if kind == "batch" else table.NEW_FLOW if fresh else None
    await check(seen, {way: whole or rule for way, (rule, _) in BY_CLIENT.items()}, deadline)
    await finished(mesh)


async def finished(mesh):
    async def is_idle():
        return not (await mesh.tasks("open") or await mesh.runs("open"))

    await eventually(is_idle)


async def test_work_of_a_run(mesh, serve):
    seen, (moment, deadline) = {}, soon()
    await serve(probe(mesh, seen))
    await serve(starter(mesh))
    with from_a_flow(HOPS - 1):
        run = await mesh.start("commands", {}, headers=HEADERS, key="acme", deadline=moment)
    await run.result(60)
    await check(seen, {way: rule for way, (rule, _) in BY_RUN.items()}, deadline)
    await finished(mesh)


async def test_failure_task_and_outbox_row(mesh, serve, tmp_path):
    seen, (moment, deadline), (engine, db) = {}, soon(), database(tmp_path)
    writer = Agent("writer")
    writer.lifespan(db.relay)

    @writer.capability("write")
    def write() -> None:
        with engine.begin() as connection:
            db.outbox(connection).enqueue("task", way="outbox")

    for agent in (probe(mesh, seen), writer):
        await serve(agent)
    with from_a_flow(HOPS):
        await mesh.enqueue("doomed", {"way": "failure"}, headers=HEADERS, key="acme", deadline=moment)
        await mesh.enqueue("write", {}, headers=HEADERS, key="acme", deadline=moment)
    await check(seen, {"failure": table.FAILURE, "outbox": table.OUTBOX}, deadline)
    await finished(mesh)
