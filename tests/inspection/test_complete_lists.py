"""Run and task lists return every match, newest first, and their indexes follow the records."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import pytest

from streammesh import Agent, Debounce, Mesh, Page, Reject, Run
from streammesh.errors import InvalidPayload, RunFailed
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.inspection.paging import Query
from streammesh.inspection.runs.run_listing import WorkflowCounts
from streammesh.sync import Mesh as SyncMesh
from streammesh.wire.times import iso
from tests.cli.conftest import Cli
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import Serve


async def all_pages(fetch: Callable[..., Awaitable[Page[Any]]], **filters: Any) -> list[str]:
    ids, cursor = [], None
    while True:
        page = await fetch(**filters, cursor=cursor)
        ids += [record.id for record in page]
        if (cursor := page.cursor) is None:
            return ids


async def sweep(mesh: Mesh) -> None:
    for shard in range(mesh.keys.shards):
        await sweep_indexes(mesh.store, mesh.keys, shard, 0)


async def index_keys(mesh: Mesh) -> list[str]:
    return list(await mesh.store.command("KEYS", f"{mesh.keys.prefix()}started:~*"))


@pytest.fixture
def no_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Query, "batches", lambda *_: pytest.fail("the list scanned the records"))


def orders() -> Agent:
    agent = Agent("orders")

    async def order(run: Run, outcome: str) -> None:
        if outcome == "failed":
            raise ValueError("no stock")
        if outcome != "succeeded":
            await run.signal("paid")

    agent.workflow("order")(order)
    agent.workflow("order", version=2)(order)
    agent.workflow("refund")(order)
    return agent


@pytest.mark.sharded
@pytest.mark.leaves_work
@pytest.mark.usefixtures("no_scan")
async def test_run_list_returns_exactly_the_matching_runs_for_every_filter_combination(
    mesh: Mesh, serve: Serve
) -> None:
    await serve(orders())
    choose = random.Random(1).choice
    runs = {
        f"{choose(['a', 'ab', 'B', 'b-'])}{n}": (
            choose(["order@1", "order@2", "refund@1"]),
            choose(["parked", "paused", "succeeded", "failed", "cancelled"]),
            {"tenant": choose("xy"), "region": choose("uvw")},
        )
        for n in range(90)
    }

    async def start(id: str, name: str, state: str, headers: dict[str, str]) -> str:
        run = await mesh.start(name[:-2], {"outcome": state}, id=id, version=int(name[-1]), headers=headers)
        if state in ("paused", "cancelled"):
            await (run.pause() if state == "paused" else run.terminate())

        async def arrived() -> bool:
            return (await mesh.journal.head(id)).state == state

        await eventually(arrived)
        return (await mesh.journal.head(id)).fields["started_at"]

    started = {}
    for first in range(0, 90, 30):
        ids = list(runs)[first : first + 30]
        started |= dict(zip(ids, await asyncio.gather(*(start(id, *runs[id]) for id in ids)), strict=True))
    middle = sorted(started.values())[45]
    for _ in range(150):
        states = choose([None, ["parked", "paused"], ["paused"], ["failed"], ["parked", "succeeded"]])
        workflow, prefix = choose([None, "order", "order@1", "order@2"]), choose([None, None, "a", "ab", "B"])
        header = choose([{}, {}, {"tenant": "x"}, {"tenant": "y", "region": "u"}])
        since, until = choose([("", "~"), ("", "~"), (middle, "~"), ("", middle)])
        expected = [
            id
            for id, (name, state, headers) in runs.items()
            if (not states or state in states)
            and name.startswith(workflow or "")
            and id.startswith(prefix or "")
            and header.items() <= headers.items()
            and since <= started[id] < until
        ]
        times = {k: datetime.fromisoformat(at) for k, at in (("since", since), ("until", until)) if at == middle}
        filters = {"state": states, "workflow": workflow, "prefix": prefix, "header": header, **times}
        found = await all_pages(mesh.runs, limit=7, **filters)
        assert found == sorted(expected, key=lambda id: (started[id], id), reverse=True), filters

    def count(name: str, *states: str) -> int:
        return sum(run[0] == name and run[1] in states for run in runs.values())

    assert await mesh.runlist.by_workflow() == [
        WorkflowCounts(name[:-2], int(name[-1]), count(name, "parked", "paused"), 0, count(name, "failed"))
        for name in ("order@1", "order@2", "refund@1")
    ]


@pytest.mark.usefixtures("no_scan")
async def test_filtered_run_list_finds_a_match_beyond_the_first_scan_batch(mesh: Mesh) -> None:
    await mesh.start("order", id="oldest", delay=3600)
    await asyncio.gather(*(mesh.start("order", id=f"queued-{n}") for n in range(40)))
    listed = await mesh.runlist.runs({"parked"}, looked_at=3)
    assert ([run.id for run in listed.runs], listed.cursor) == (["oldest"], None)


@pytest.mark.usefixtures("no_scan")
async def test_a_replaced_run_is_listed_once_with_its_new_headers(mesh: Mesh) -> None:
    await mesh.start("order", id="one", headers={"tenant": "x"})
    await mesh.start("order", id="one", headers={"tenant": "y"}, on_conflict="replace")
    assert [(run.id, run.state) for run in await mesh.runs()] == [("one", "queued")]
    assert await mesh.runs(header={"tenant": "x"}) == []
    assert len(await mesh.runs(header={"tenant": "y"})) == 1


@pytest.mark.usefixtures("no_scan")
async def test_a_retried_run_is_listed_as_open_again(mesh: Mesh, serve: Serve) -> None:
    agent, attempts = Agent("shop"), []

    @agent.capability("reserve")
    async def reserve() -> None:
        attempts.append(1)
        if len(attempts) == 1:
            raise Reject("no stock")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.call("reserve")
        await run.signal("paid")

    await serve(agent)
    run = await mesh.start("order", id="one")
    with pytest.raises(RunFailed):
        await run.result(30)
    await run.retry()
    assert [await all_pages(mesh.runs, state=state) for state in ("open", "failed")] == [["one"], []]
    assert await mesh.runlist.by_workflow() == [WorkflowCounts("order", 1, 1, 0, 0)]


async def test_index_entries_are_removed_with_their_records(mesh: Mesh) -> None:
    await (await mesh.start("order", id="brief", headers={"tenant": "x"}, retention=0.05)).terminate()
    await mesh.start("order", id="deleted", headers={"tenant": "x"})
    await mesh.enqueue("mail", id="task", headers={"tenant": "x"})
    expiry = f"{mesh.keys.prefix()}started:~task:expiry"
    await mesh.store.command("ZADD", expiry, 0, "task")
    await sweep(mesh)
    assert [task.id for task in await mesh.tasks(header={"tenant": "x"})] == ["task"]
    await mesh.store.command("DEL", mesh.keys.run("deleted"), mesh.keys.task("task"))
    await mesh.store.command("ZADD", expiry, 0, "task")

    async def empty() -> bool:
        await sweep(mesh)
        return not await index_keys(mesh)

    await eventually(empty)


async def test_a_task_without_headers_is_not_indexed(mesh: Mesh) -> None:
    await mesh.enqueue("mail")
    await sweep(mesh)
    assert await index_keys(mesh) == []


@pytest.mark.sharded
@pytest.mark.leaves_work
@pytest.mark.usefixtures("no_scan")
async def test_tasks_are_found_by_header(mesh: Mesh) -> None:
    await sweep(mesh)
    tasks = [await mesh.enqueue("mail", id=f"t{n:02}", headers={"user": "ab"[n % 2]}) for n in range(20)]
    assert await all_pages(mesh.tasks, header={"user": "a"}, limit=3) == [f"t{n:02}" for n in range(18, -1, -2)]
    await tasks[0].cancel()
    assert await all_pages(mesh.tasks, state="cancelled", header={"user": "a"}) == ["t00"]
    await mesh.queue.retry(["t00"])
    assert "t00" in await all_pages(mesh.tasks, header={"user": "a"}, prefix="t0")
    for user in "cd":
        await mesh.enqueue("digest", headers={"user": user}, debounce=Debounce(60, key="digest"))
    assert [len(await mesh.tasks(header={"user": user})) for user in "cd"] == [0, 1]


@pytest.mark.sharded
async def test_paginated_task_list_returns_each_task_once_even_if_tasks_have_no_headers(mesh: Mesh) -> None:
    tasks = [await mesh.enqueue("mail", id=f"t{n:03}") for n in range(420)]
    # The newest tasks finish first, so they are the ones that drop out of the recent history.
    for task in reversed(tasks):
        await task.cancel()
    assert sorted(await all_pages(mesh.tasks, limit=150)) == [task.id for task in tasks]
    assert await all_pages(mesh.tasks, prefix="t41", limit=4) == [f"t{n}" for n in range(419, 409, -1)]
    assert await mesh.tasks(until=datetime(2020, 1, 1, tzinfo=UTC)) == []


async def start_like_a_release(mesh: Mesh, ids: list[str], at: int = 0) -> None:
    """Write parked runs as 53baeb4f does, which knows no indexes."""
    tag = mesh.keys.prefix()
    script = """
    for n = 2, #ARGV do
      redis.call('HSET', KEYS[1] .. 'run:' .. ARGV[n], 'state', 'parked', 'capability', 'order', 'version', '1',
        'started_at', ARGV[1], 'header.tenant', ARGV[n])
      local list = KEYS[1] .. 'started:order'
      if redis.call('RPUSH', list, ARGV[n]) > 10000 then redis.call('LTRIM', list, -5000, -1) end
    end
    redis.call('SADD', KEYS[1] .. 'workflows', 'order')"""
    await mesh.store.command("EVAL", script, 1, tag, iso(1_700_000_000_000 + at), *ids)


@pytest.mark.usefixtures("no_scan")
async def test_runs_changed_by_an_earlier_release_are_listed_before_and_after_indexing(mesh: Mesh) -> None:
    await mesh.start("order", id="new", delay=3600)
    await start_like_a_release(mesh, ["old"])
    await mesh.start("order", id="newest", delay=3600)
    await mesh.store.command("HSET", mesh.keys.run("new"), "state", "failed")
    await mesh.store.command("HINCRBY", f"{mesh.keys.prefix()}tally:order", "failed", 1)
    for _ in ("before", "after"):
        assert await all_pages(mesh.runs, state="open", limit=1) == ["newest", "old"]
        assert await all_pages(mesh.runs, state="failed") == ["new"]
        assert await all_pages(mesh.runs, header={"tenant": "old"}, prefix="o") == ["old"]
        await sweep(mesh)
    assert await mesh.store.command("ZCARD", f"{mesh.keys.prefix()}started:~open:order") == 2


@pytest.mark.costly
@pytest.mark.full
async def test_runs_that_an_earlier_release_dropped_from_its_run_list_are_still_listed(
    mesh: Mesh, request: pytest.FixtureRequest
) -> None:
    await sweep(mesh)
    await mesh.start("order", id="new", delay=3600)
    await start_like_a_release(mesh, [f"old-{n}" for n in range(10_010)])
    assert await all_pages(mesh.runs, header={"tenant": "old-0"}) == ["old-0"]
    await sweep(mesh)
    request.getfixturevalue("no_scan")
    assert await all_pages(mesh.runs, header={"tenant": "old-0"}) == ["old-0"]
    assert len(set(await all_pages(mesh.runs, prefix="old-", limit=4000))) == 10_010


async def test_tasks_from_an_earlier_release_are_found_by_header_before_and_after_indexing(
    mesh: Mesh, request: pytest.FixtureRequest
) -> None:
    await mesh.enqueue("mail", id="old", headers={"user": "ada"})
    await mesh.store.command("DEL", *await index_keys(mesh))
    assert await all_pages(mesh.tasks, header={"user": "ada"}) == ["old"]
    await sweep(mesh)
    request.getfixturevalue("no_scan")
    assert await all_pages(mesh.tasks, header={"user": "ada"}) == ["old"]


@pytest.mark.parametrize(
    ("filters", "message"),
    [
        ({"cursor": "page-2"}, "invalid cursor 'page-2'"),
        ({"cursor": 2}, "invalid cursor 2"),
        ({"prefix": "doc*"}, "invalid ID prefix 'doc\\*'"),
        ({"until": datetime.fromisoformat("2026-01-01")}, "until=.* has no time zone"),
    ],
)
async def test_invalid_filter_error_names_the_filter(mesh: Mesh, filters: dict[str, Any], message: str) -> None:
    for fetch in (mesh.runs, mesh.tasks):
        with pytest.raises(InvalidPayload, match=message):
            await fetch(**filters)


async def test_run_and_task_list_filters_work_on_the_in_memory_server(namespace: str) -> None:
    async with Mesh.connect(f"memory://{namespace}") as mesh:
        for n in range(5):
            await mesh.start("order", id=f"r{n}", headers={"odd": str(n % 2)})
            await mesh.enqueue("mail", id=f"t{n}", headers={"odd": str(n % 2)})
        await mesh.run("r0").terminate()
        await sweep(mesh)
        assert await all_pages(mesh.runs, state="open", header={"odd": "0"}, prefix="r", limit=1) == ["r4", "r2"]
        assert await all_pages(mesh.tasks, header={"odd": "1"}, limit=1) == ["t3", "t1"]


@pytest.mark.parametrize("role", ["caller", "observer"])
async def test_runs_and_tasks_can_be_created_and_listed_by_header_with_restricted_acl_roles(
    server: Server, namespace: str, role: str
) -> None:
    with closing(Users(server.url)) as users:
        async with Mesh.connect(users.role("agent", namespace), namespace=namespace) as mesh:
            await sweep(mesh)
            async with Mesh.connect(users.role("producer", namespace), namespace=namespace) as producer:
                for _ in range(2):
                    await producer.start("order", id="run", headers={"user": "ada"}, on_conflict="replace")
                await producer.enqueue("mail", id="task", headers={"user": "ada"})
            await sweep(mesh)
        cli = Cli(users.role(role, namespace), namespace)
        for noun in ("run", "task"):
            listed = await asyncio.to_thread(cli.ok, "-q", noun, "ls", "--header", "user=ada", "--prefix", noun[0])
            assert listed.out == f"{noun}\n"


def test_the_cli_prints_a_cursor_that_continues_the_list(url: str, namespace: str) -> None:
    cli = Cli(url, namespace)
    with SyncMesh.connect(url, namespace=namespace) as mesh:
        for n in range(3):
            mesh.start("order", id=f"id-{n}")
            mesh.enqueue("mail", id=f"id-{n}")
    for noun in ("run", "task"):
        cursor = cli.ok(noun, "ls", "-n", "2").err.split()[-1]
        assert cli.ok("-q", noun, "ls", "--cursor", cursor).out == "id-0\n"
        assert cli.ok("-q", noun, "ls", "--prefix", "id-1").out == "id-1\n"
        assert cli.ok("-q", noun, "ls", "--until", "1h").out == ""
    assert cli.ok("-q", "run", "ls", "-w", "order@1", "-n", "1", "--all").out == "id-2\nid-1\nid-0\n"
