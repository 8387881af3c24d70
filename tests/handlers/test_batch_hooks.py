"""The tasks of a batch agree on the headers that hooks read, and succeed only if their writes were committed."""

from __future__ import annotations

import asyncio
import copy
import json
import random
import threading
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import asdict

import pytest

from streammesh import Agent, Reject, TaskContext, Work
from streammesh.errors import TaskCancelled, TaskDead, TaskFailed
from streammesh.handlers.header_reads import HeaderReads, WatchedHeaders
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually

on_shards = pytest.mark.parametrize("mesh", [1, 4], indirect=True)
tenant, session = ContextVar("tenant", default=None), ContextVar("session")


async def enqueue_rows(mesh, count=36):
    owners = random.Random(count).choices(["acme", "bolt", None], k=count)
    headers = [{"request": f"r{n}"} | ({"tenant": owner} if owner else {}) for n, owner in enumerate(owners)]
    return owners, [await mesh.enqueue("insert", {}, headers=each) for each in headers]


def as_seen(rows: list[dict], contexts: list[TaskContext]) -> list[list]:
    return [[tenant.get(), context.headers.get("tenant"), len(rows), context.attempt] for context in contexts]


async def as_seen_on_loop(rows: list[dict], contexts: list[TaskContext]) -> list[list]:
    return as_seen(rows, contexts)


async def restore(work: Work):
    tenant.set(work.headers.get("tenant"))
    yield


def restore_in_thread(work: Work):
    # A worker process keeps its context between calls.
    token = tenant.set(work.headers.get("tenant"))
    yield
    tenant.reset(token)


def restore_after_first(work: Work):
    token = tenant.set(work.headers.get("tenant") if work.id != "first" else None)
    yield
    tenant.reset(token)


isolated, isolated_late = Agent("importer"), Agent("importer")
isolated.around_thread(restore_in_thread)
isolated_late.around_thread(restore_after_first)


@isolated.batch("insert", size=20, at_once=1, wait=0.3, isolation="process")
def in_process(rows: list[dict], contexts: list[TaskContext]) -> list[list]:
    return as_seen(rows, contexts)


@isolated_late.batch("insert", size=6, wait=0.3, retries=0, isolation="process")
def in_process_late(rows: list[dict], contexts: list[TaskContext]) -> list[list]:
    return as_seen(rows, contexts)


@on_shards
@pytest.mark.parametrize("kind", ["loop", "thread", "thread hook", "process"])
async def test_a_call_has_one_tenant_and_many_requests(mesh, kind):
    agent = isolated if kind == "process" else Agent("importer")
    if kind != "process":
        agent.around_thread(restore_in_thread) if kind == "thread hook" else agent.around(restore)
        agent.batch("insert", size=20, at_once=1, wait=0.3)(as_seen_on_loop if kind == "loop" else as_seen)
    owners, tasks = await enqueue_rows(mesh)
    async with working(mesh, agent):
        seen, own, sizes, attempts = zip(*await mesh.results(tasks, timeout=60), strict=True)
    assert list(seen) == list(own) == owners
    assert (max(sizes) > 3, set(attempts)) == (True, {1})


async def test_a_tenant_in_the_baggage_splits_calls(mesh):
    agent = Agent("importer")
    agent.batch("insert", size=20, at_once=1, wait=0.3)(as_seen)

    @agent.around
    async def from_baggage(work: Work):
        tenant.set(work.baggage)
        yield

    owners = ["tenant=acme", "tenant=bolt"] * 5
    tasks = [await mesh.enqueue("insert", {}, headers={"baggage": owner}) for owner in owners]
    await run_until_idle(mesh, agent)
    assert [seen for seen, *_ in await mesh.results(tasks, timeout=60)] == owners


@pytest.mark.parametrize("by", [None, "key"])
async def test_unread_headers_and_an_explicit_key_keep_batches_whole(mesh, by):
    agent = Agent("importer")
    agent.batch("insert", size=36, wait=30, by=by)(as_seen)

    @agent.around
    async def scope(work: Work):
        session.set(dict(work.headers) if by else work.id)
        yield

    @agent.around_thread
    def close_connections(work: Work):
        yield

    async with working(mesh, agent):
        # The first task has a call to itself, unless there is a key.
        await mesh.results((await enqueue_rows(mesh))[1], timeout=30)
        assert {size for _, _, size, _ in await mesh.results((await enqueue_rows(mesh))[1], timeout=30)} == {36}


async def test_a_header_that_is_read_only_to_report_an_error_splits_nothing(mesh):
    agent, reported = Agent("importer"), []

    @agent.around
    async def report(work: Work):
        try:
            yield
        except Reject:
            reported.append(work.headers["request"])
            raise

    @agent.batch("insert", size=4, wait=30)
    async def insert(rows: list[dict]) -> list[Reject | None]:
        return [Reject(), None, None, None]

    async with working(mesh, agent):
        for _ in range(2):
            await mesh.results((await enqueue_rows(mesh, 4))[1], timeout=20, raising=False)
    assert len(reported) == 2


@pytest.mark.parametrize("when", ["in the handler", "at the commit"])
@pytest.mark.parametrize("warm", [False, True])
async def test_a_late_read_never_returns_another_tenant(mesh, when, warm):
    agent, table, calls = Agent("importer"), [], []

    @agent.around
    async def transaction(work: Work):
        session.set((work, pending := []))
        yield
        with suppress(Exception):
            table.extend(
                [(id, work.headers.get("tenant") if when == "at the commit" else owner) for id, owner in pending]
            )

    @agent.batch("insert", size=6, at_once=1, wait=0.3, retries=0)
    async def insert(rows: list[dict], contexts: list[TaskContext]) -> None:
        work, pending = session.get()
        calls.extend(contexts)
        if work.id != "first":
            owner = work.headers.get("tenant") if when == "in the handler" else None
            pending.extend((context.id, owner) for context in contexts)

    async with working(mesh, agent):
        if warm:
            await mesh.call("insert", {}, id="first", timeout=20)
        owners, tasks = await enqueue_rows(mesh, 6)
        await mesh.results(tasks, timeout=20)
    assert sorted(table) == sorted(zip([task.id for task in tasks], owners, strict=True))
    assert any(context.attempt > 1 for context in calls) == warm


async def test_a_worker_process_reports_a_header_that_it_reads_late(mesh):
    async with working(mesh, isolated_late):
        await mesh.call("insert", {}, id="first", timeout=60)
        owners, tasks = await enqueue_rows(mesh, 6)
        assert [seen for seen, *_ in await mesh.results(tasks, timeout=60)] == owners


@pytest.mark.parametrize(
    ("read", "names"),
    [
        *((read, {"a"}) for read in (lambda h: h["a"], lambda h: h.get("a"), lambda h: "a" in h, "{a}".format_map)),
        *((read, {None}) for read in (dict, list, json.dumps, repr, copy.copy, copy.deepcopy)),
        *((read, {None}) for read in (lambda h: {**h}, lambda h: h | {}, lambda h: {} | h, lambda h: h.copy())),
        *((read, {None}) for read in (lambda h: h == {}, lambda h: [*h.values()], lambda h: {}.update(h))),
        (lambda h: asdict(Work("task", "insert", "id", 1, headers=h)), {None}),
    ],
)
def test_each_way_to_read_a_dict_is_noticed(read, names):
    reads, plain = HeaderReads("insert"), {"a": "1", "b": "2", "baggage": "3"}
    headers = WatchedHeaders(plain, reads)
    headers.peers = [plain, plain | {"baggage": "4"}]
    got = read(headers)
    assert reads.names == names
    assert got == read(plain)


class Database:
    """An agent whose middleware lends each task a transaction from a pool."""

    def __init__(self, pool=100):
        self.agent, self.table, self.failing_commits = Agent("importer"), [], 0
        connections = asyncio.Semaphore(pool)

        @self.agent.around
        async def transaction(work: Work):
            async with connections:
                session.set(pending := [])
                yield
                await asyncio.sleep(0.01)
                if pending and self.failing_commits:
                    self.failing_commits -= 1
                    raise OSError("the commit failed")
                self.table.extend(pending)


@on_shards
@pytest.mark.parametrize("seed", range(3))
async def test_exactly_the_committed_rows_succeed(mesh, seed):
    chance = random.Random(seed)
    database = Database(pool=chance.choice([4, 100]))
    database.failing_commits = seed

    def insert(rows: list[dict]) -> list:
        bad = [Reject(), ValueError(), object()]
        results = [bad[row["n"] % 3] if row is rows[0] or row["bad"] else "saved" for row in rows]
        session.get().extend(row["n"] for row, result in zip(rows, results, strict=True) if result == "saved")
        return results

    database.agent.batch("insert", size=10, wait=0.1, retries=0)(insert)
    tasks = await mesh.enqueue_many("insert", [{"n": n, "bad": chance.random() < 0.2} for n in range(30)])
    async with working(mesh, database.agent):
        results = await mesh.results(tasks, timeout=30, raising=False)
    assert [n for n, result in enumerate(results) if result == "saved"] == sorted(database.table) != []
    assert sum("commit failed" in str(result) for result in results) == seed


async def test_an_invalid_first_payload_rolls_nothing_back(mesh):
    database = Database()

    @database.agent.batch("insert", size=3, wait=30)
    async def insert(rows: list[dict[str, int]]) -> None:
        session.get().extend(row["n"] for row in rows)

    bad, *good = await mesh.enqueue_many("insert", [{"n": "x"}, {"n": 1}, {"n": 2}])
    async with working(mesh, database.agent):
        assert (await mesh.results(good, timeout=20), database.table) == ([None, None], [1, 2])
        with pytest.raises(TaskDead, match="invalid"):
            await bad.result(20)


@on_shards
@pytest.mark.parametrize("in_thread", [False, True])
async def test_the_others_are_retried_if_the_first_task_is_cancelled(mesh, in_thread):
    database, calls, finish = Database(), [], threading.Event()

    def write(contexts):
        session.get().extend(context.id for context in contexts)
        calls.append(contexts)
        return len(calls) == 1

    def insert(rows: list[dict], contexts: list[TaskContext]) -> None:
        if write(contexts):
            finish.wait(20)

    async def insert_on_loop(rows: list[dict], contexts: list[TaskContext]) -> None:
        if write(contexts):
            await asyncio.Event().wait()

    database.agent.batch("insert", size=4, wait=0.3, retries=0)(insert if in_thread else insert_on_loop)
    await mesh.enqueue_many("insert", [{}] * 4)
    async with working(mesh, database.agent):
        first, *others = [mesh.task(context.id) for context in (await eventually(lambda: calls))[0]]
        await first.cancel()
        with pytest.raises(TaskCancelled):
            await first.result(20)
        assert not in_thread or len(calls) == 1
        finish.set()
        await mesh.results(others, timeout=20)
        await eventually(lambda: len(database.table) >= 3)
    assert others
    assert len(set(database.table) - {first.id}) == len(database.table) == 3


async def test_a_commit_that_always_fails_repeats_the_call_only_a_few_times(mesh):
    database, calls = Database(), []
    database.failing_commits = 1000

    @database.agent.batch("insert", size=20, wait=0.3, retries=0)
    async def insert(rows: list[dict], contexts: list[TaskContext]) -> None:
        calls.extend(context.attempt for context in contexts)
        session.get().append(1)

    tasks = await mesh.enqueue_many("insert", [{}] * 20)
    await run_until_idle(mesh, database.agent, timeout=30)
    results = await mesh.results(tasks, timeout=5, raising=False)
    assert all(isinstance(result, TaskDead) and "the commit failed" in str(result) for result in results)
    assert max(calls) == 4


async def test_middleware_sees_the_error_if_no_task_succeeds(mesh):
    database = Database()

    @database.agent.batch("insert", size=2, wait=30)
    async def insert(rows: list[dict]) -> list[Reject]:
        session.get().append("half a row")
        return [Reject()] * 2

    tasks = await mesh.enqueue_many("insert", [{}] * 2)
    async with working(mesh, database.agent):
        results = await mesh.results(tasks, timeout=20, raising=False)
    assert ([*map(type, results)], database.table) == ([TaskFailed] * 2, [])
