"""An ID identifies one task or run with one payload. Bulk calls report which items are invalid."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import UserList
from collections.abc import Awaitable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, errors, new_flow, sync
from streammesh.errors import ConfigError, InvalidPayload, PayloadConflict, RunConflict, RunFailed, VoteConflict
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.testing.until_idle import working
from tests.support.serving import seen_ready, serving
from tests.wire.test_options import records


@pytest.mark.anyio
async def test_reusing_a_task_id_with_another_capability_or_payload_conflicts(mesh: Mesh) -> None:
    first = await mesh.enqueue("invoice", order=17, id="order-17")
    assert (first.created, (await mesh.enqueue("invoice", order=17, id="order-17")).created) == (True, False)
    with pytest.raises(PayloadConflict, match="already exists for capability 'invoice'"):
        await mesh.enqueue("ship", order=17, id="order-17")
    with pytest.raises(PayloadConflict, match="with a different payload"):
        await mesh.enqueue("invoice", order=18, id="order-17")
    verdicts = await mesh.enqueue_many("ship", [{"order": 17}, {"order": 18}], ids=["order-17", "order-18"])
    assert [type(one).__name__ for one in verdicts] == ["PayloadConflict", "Task"]


@pytest.mark.anyio
async def test_reusing_a_run_id_with_another_workflow_or_input_conflicts(mesh: Mesh) -> None:
    assert (await mesh.start("publish", book="Q", edition=1, id="u4")).created
    assert not (await mesh.start("publish", edition=1, book="Q", id="u4")).created
    for start in (
        lambda: mesh.start("publish", book="Z", edition=1, id="u4"),
        lambda: mesh.start("print", book="Q", edition=1, id="u4"),
        lambda: mesh.start("print", id="u4", on_conflict="replace"),
        lambda: mesh.start("publish", book="Z", id="u4", signals=[("go", 1)]),
    ):
        with pytest.raises(PayloadConflict, match="run u4 already exists"):
            await start()
    assert [one["what"] for one in await mesh.run("u4").history()] == ["start"]
    assert (await mesh.start("publish", book="Z", id="u4", on_conflict="replace")).created
    with pytest.raises(PayloadConflict, match="with a different input"):
        await mesh.start("publish", book="Q", edition=1, id="u4")


@pytest.mark.anyio
async def test_reusing_a_run_id_after_continue_as_new_compares_against_the_original_input(mesh: Mesh) -> None:
    agent = Agent("counting")

    @agent.workflow("count")
    async def count(run: Run, n: int) -> int:
        if n < 3:
            run.continue_as_new(n=n + 1)
        return n

    async with working(mesh, agent):
        assert await (await mesh.start("count", n=1, id="c")).result(30) == 3
        assert not (await mesh.start("count", n=1, id="c")).created
        with pytest.raises(PayloadConflict):
            await mesh.start("count", n=3, id="c")


@pytest.mark.anyio
async def test_reusing_a_child_run_id_with_another_workflow_or_input_raises_step_failed(mesh: Mesh) -> None:
    agent = Agent("parent")

    @agent.workflow("kid")
    async def kid(run: Run, n: int) -> int:
        return n

    @agent.workflow("other")
    async def other(run: Run, n: int) -> int:
        return -n

    @agent.workflow("parent")
    async def parent(run: Run) -> list[Any]:
        seen: list[Any] = [await run.child("kid", id="one", n=1), await run.child("kid", id="one", n=1)]
        for workflow, version, n in (("kid", 1, 2), ("other", 1, 1), ("kid", 2, 1)):
            try:
                seen.append(await run.child(workflow, id="one", version=version, n=n))
            except errors.StepFailed as error:
                seen.append(str(error))
        return seen

    async with working(mesh, agent):
        *same, input, workflow, version = await (await mesh.start("parent", id="p")).result(30)
        assert same == [1, 1]
        assert "run p:one could not be started: it already exists with another input" in input
        assert "with another workflow kid" in workflow
        assert "with another version 1" in version


@pytest.mark.anyio
@pytest.mark.parametrize("last", [False, True])
async def test_id_conflict_of_a_detached_child_run_is_logged_and_shown_by_explain(
    mesh: Mesh, caplog: pytest.LogCaptureFixture, last: bool
) -> None:
    agent = Agent("ann")

    @agent.workflow("kid")
    async def kid(run: Run, n: int) -> int:
        return n

    @agent.workflow("parent")
    async def parent(run: Run, life: int = 1) -> int:
        await run.child("kid", id="mail", wait=False, n=life)
        if life == 1:
            run.continue_as_new(life=2)
        if not last:
            await run.sleep(0.01)
        return life

    async with working(mesh, agent):
        assert await (await mesh.start("parent", id="p")).result(30) == 2
    [said] = [text for text in caplog.messages if "detached child" in text]
    assert "run=p " in said
    assert "run p:mail could not be started: it already exists with another input" in said
    assert "run p:mail could not be started" in (await RunExplainer(mesh.store, mesh.keys).explain("p")).text


@pytest.mark.anyio
async def test_a_workflow_that_starts_itself_is_stopped_by_the_hop_limit(mesh: Mesh) -> None:
    agent = Agent("again")

    @agent.workflow("again")
    async def again(run: Run, depth: int = 0) -> int:
        return int(await run.child("again", depth=depth + 1))

    async with working(mesh, agent):
        root = await mesh.start("again")
        with pytest.raises(RunFailed, match="HopLimit"):
            await root.result(60)
        assert len(await mesh.runs(limit=100)) == 1 + mesh.boundaries.hops


# -- what is doomed, and batches


@pytest.mark.anyio
async def test_enqueue_raises_invalid_payload_if_the_task_would_start_after_its_deadline(mesh: Mesh) -> None:
    agent = Agent("late")
    now = datetime.now(UTC)

    @agent.capability("remind")
    async def remind() -> None: ...

    @agent.capability("order")
    async def order(ctx: TaskContext) -> list[str]:
        said = []
        try:
            await ctx.mesh.enqueue("remind", delay=3600)
        except InvalidPayload as error:
            said.append(str(error))
        with new_flow():
            said.append((await ctx.mesh.enqueue("remind", delay=3600)).id)
        said.append((await ctx.mesh.enqueue("remind", delay=1)).id)
        return said

    for options in (
        {"delay": 5, "deadline": 1},
        {"delay": 5, "deadline": 5},
        {"at": now + timedelta(hours=2), "deadline": 60},
        {"delay": timedelta(hours=2), "deadline": now + timedelta(hours=1)},
    ):
        with pytest.raises(InvalidPayload, match="after its deadline"):
            await mesh.enqueue("remind", **options)
    assert await records(mesh) == []
    await mesh.enqueue("remind", delay=1, deadline=5)
    async with working(mesh, agent):
        refused, later, soon = await mesh.call("order", deadline=60, timeout=30)
        assert "with new_flow()" in refused
        assert {(await mesh.task(id).record()).state for id in (later, soon)} <= {
            "delayed",
            "queued",
            "running",
            "succeeded",
        }


@pytest.mark.anyio
async def test_invalid_item_does_not_fail_the_rest_of_a_batch(mesh: Mesh) -> None:
    def start(**options: Any) -> Awaitable[Any]:
        return mesh.start("w", **options)

    good = [start(id=f"r{n}") for n in range(20)]
    bad: list[Awaitable[Any]] = [
        start(version=None),
        start(id="a b"),
        start(signals=[("\udce9", 1)]),
        mesh.enqueue("x", {"n": object()}),
    ]
    got = await asyncio.gather(*good[:10], *bad, *good[10:], return_exceptions=True)
    assert [type(one).__name__ for one in got[10:14]] == [
        "ConfigError",
        "InvalidName",
        "InvalidPayload",
        "InvalidPayload",
    ]
    assert all(getattr(one, "created", False) for one in got[:10] + got[14:])


@pytest.mark.anyio
@pytest.mark.parametrize("bad", [{"n": object()}, {"n": float("nan")}, {"n": "\ud800"}, {"n": ["x" * 2**20] * 64}, 5])
async def test_enqueue_many_reports_invalid_payloads_and_enqueues_the_rest(mesh: Mesh, bad: Any) -> None:
    payloads = [bad if n == 1500 else {"n": n} for n in range(2000)]
    ids = ("a b" if n == 1700 else f"t{n}" for n in range(2000))
    with pytest.raises(errors.PayloadError, match=r"index 1500:.*1 more .* not enqueued, the other 1998") as raised:
        await mesh.enqueue_many("x", iter(payloads), ids=ids)
    assert [*raised.value.refused] == [1500, 1700]
    assert await mesh.store.command("XLEN", mesh.keys.tasks("x")) == 1998
    assert (await mesh.task("t1999").record()).payload == {"n": 1999}


@pytest.mark.anyio
async def test_enqueue_many_reports_an_invalid_or_missing_id(mesh: Mesh) -> None:
    with pytest.raises(errors.InvalidName, match=r"payload at index 1: invalid task id 'a b'"):
        await mesh.enqueue_many("y", [{}, {}], ids=["a", "a b"])
    with pytest.raises(InvalidPayload, match=r"fewer IDs than payloads.* 1000 tasks were enqueued"):
        await mesh.enqueue_many("x", [{}] * 1002, ids=(f"t{n}" for n in range(1001)))
    assert await mesh.store.command("XLEN", mesh.keys.tasks("x")) == 1000


@pytest.mark.anyio
async def test_mesh_map_and_mesh_results_return_an_error_in_place_of_each_invalid_item(mesh: Mesh) -> None:
    agent = Agent("many")

    @agent.capability("echo")
    async def echo(n: float) -> float:
        return n

    @agent.workflow("repeat")
    async def repeat(run: Run, n: float) -> float:
        return n

    payloads: list[dict[str, float]] = [{"n": 0}, {"n": float("nan")}, {"n": 2}, {"n": 3}]
    wanted = [int, InvalidPayload, errors.InvalidName, int]
    async with working(mesh, agent):
        verdicts = await mesh.start_many(repeat, payloads, ids=["a", "b", "c c", "d"])
        assert [type(one) for one in await mesh.results(verdicts, timeout=30, raising=False)] == wanted
        assert [
            type(one) async for one in mesh.map(echo, payloads, ids=["e", "f", "g g", "h"], raising=False)
        ] == wanted
        results = mesh.map(echo, payloads)
        assert await anext(results) == 0
        with pytest.raises(InvalidPayload, match="NaN"):
            await anext(results)


@pytest.mark.anyio
async def test_map_too_large_for_the_journal_fails_immediately(mesh: Mesh) -> None:
    agent = Agent("much")

    @agent.workflow("much")
    async def much(run: Run) -> Any:
        return await run.map("x", [{}] * 20_001)

    async with working(mesh, agent):
        with pytest.raises(RunFailed, match=r"split them among child runs"):
            await (await mesh.start("much")).result(30)


@pytest.mark.anyio
async def test_unknown_option_error_suggests_the_closest_name(mesh: Mesh) -> None:
    with pytest.raises(
        ConfigError, match=r"a vote takes no option dead_line=; did you mean deadline=\?; it takes barred, basis"
    ):
        await mesh.vote("q", ["a", "b"], dead_line=5)  # type: ignore[call-arg]
    with pytest.raises(ConfigError, match=r"enqueue_many takes no option prioritty=; did you mean priority=\?"):
        await mesh.enqueue_many("x", [], prioritty="high")  # type: ignore[call-overload]


@pytest.mark.anyio
async def test_more_ids_than_payloads_raises_but_an_infinite_id_iterator_is_accepted(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match=r"2 IDs for 1 payloads.*Nothing was enqueued"):
        await mesh.enqueue_many("x", [{}], ids=["b1", "b2"])
    with pytest.raises(InvalidPayload, match=r"2 IDs for 1 payloads.*already enqueued"):
        await mesh.enqueue_many("x", iter([{}]), ids=["c1", "c2"])
    tasks = await mesh.enqueue_many("x", [{}, {}], ids=(f"d{n}" for n in itertools.count()))
    assert [task.id for task in tasks if not isinstance(task, PayloadConflict)] == ["d0", "d1"]


def chunks() -> Iterator[dict[str, list[int]]]:
    rows: list[int] = []
    for row in range(3):
        rows.append(row)
        yield {"rows": rows}
        rows.clear()


async def test_payloads_stay_distinct_if_a_generator_mutates_and_yields_the_same_list(mesh: Mesh) -> None:
    agent = Agent("loader")

    @agent.capability("load")
    async def load(rows: list[int]) -> list[int]:
        return rows

    @agent.workflow("load")
    async def loading(run: Run, rows: list[int] | None = None) -> list[Any]:
        return await run.map("load", chunks()) if rows is None else rows

    async with serving(mesh, agent):
        runs: list[Any] = await mesh.start_many("load", chunks())
        assert await mesh.results(runs, timeout=30) == [[0], [1], [2]]
        assert [rows async for rows in mesh.map("load", chunks())] == [[0], [1], [2]]
        assert await (await mesh.start("load")).result(30) == [[0], [1], [2]]


@pytest.mark.parametrize("count", [0, 3, 1500])
async def test_payloads_yielded_before_a_generator_error_are_enqueued(mesh: Mesh, count: int) -> None:
    def rows() -> Iterator[dict[str, Any]]:
        yield {"n": float("nan")}
        yield from ({"n": n} for n in range(count))
        raise KeyError("n")

    with pytest.raises(KeyError, match=f"{count} of the {count + 1} payloads before this error were enqueued"):
        await mesh.enqueue_many("load", rows())
    assert await mesh.store.command("XLEN", mesh.keys.tasks("load", "normal", 0)) == count


async def test_message_id_is_deduplicated_within_its_topic(mesh: Mesh) -> None:
    for topic in ("created", "paid", "paid"):
        await mesh.publish(topic, id="order-7")
    assert await mesh.store.command("XLEN", mesh.keys.topic("paid")) == 1


async def test_reusing_a_fork_id_or_vote_id_with_different_input_raises_a_conflict(mesh: Mesh) -> None:
    agent = Agent("judge")
    agent.votes("taste")(lambda ballot: "yes")

    @agent.workflow("count")
    async def count(run: Run, n: int) -> int:
        return await run.step(int, n)

    async with serving(mesh, agent):
        run = await mesh.start("count", n=0)
        await run.result(20)
        await seen_ready(mesh, agent)
        for _ in range(2):
            assert await (await run.fork("int.0", id="f", input={"n": 1})).result(20) == 1
            await mesh.vote("Good?", ["yes", "no"], topic="taste", id="v", payload=1)
        for other in ({"n": 2}, None):
            with pytest.raises(RunConflict):
                await run.fork("int.0", id="f", input=other)
        with pytest.raises(VoteConflict):
            await mesh.vote("Good?", ["yes", "no"], topic="taste", id="v", payload=2)


async def test_unfinished_map_logs_no_errors_after_its_client_closes(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        results: Any = mesh.map("load", [{"n": float("nan")}, {}, {}], raising=False)
        await anext(results)
        waiting: list[Any] = [one for one in asyncio.all_tasks() if "_outcome" in repr(one.get_coro())]
    await asyncio.wait(waiting)
    # asyncio logs the error of such a task when the interpreter frees it.
    assert [one._log_traceback for one in waiting] == [False, False]
    await results.aclose()


async def test_payload_that_mismatches_the_signature_does_not_fail_the_rest_of_a_batch(mesh: Mesh) -> None:
    @Agent("loader").capability("load")
    async def load(n: int) -> None: ...

    with pytest.raises(InvalidPayload, match=r"index 1:.* is missing n and has unknown fields: m.* the other 2 were"):
        await mesh.enqueue_many(load, [{"n": 0}, {"m": 1}, {"n": 2}])
    rows: Any = [{"n": 0}, {"n": 1, None: ["a column too many"]}]
    with pytest.raises(InvalidPayload, match=r"index 1:.* its key None is not a string.* the other 1 were"):
        await mesh.enqueue_many(load, rows)
    with pytest.raises(InvalidPayload, match=r"3 IDs for 2 payloads.*Nothing was enqueued"):
        await mesh.enqueue_many(load, UserList(rows), ids=["a", "b", "c"])


def test_sync_enqueue_many_iterates_a_lazy_query_in_the_calling_thread(url: str, namespace: str) -> None:
    @Agent("loader").capability("load")
    async def load(n: int) -> None: ...

    class Query:
        def __iter__(self) -> Iterator[dict[str, int]]:
            assert threading.current_thread() is caller
            return iter([{"n": 1}])

        def __len__(self) -> int:
            raise TypeError("its rows have no length")

    caller = threading.current_thread()
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        assert len(mesh.enqueue_many(load, Query())) == 1


@pytest.mark.anyio
async def test_passing_ids_as_an_unordered_set_raises_invalid_payload(mesh: Mesh) -> None:
    payloads, ids = [{"n": 1}, {"n": 2}], {"a", "b"}
    for verb in (mesh.enqueue_many, mesh.start_many, lambda *given, ids: anext(mesh.map(*given, ids=ids))):
        with pytest.raises(InvalidPayload, match="ids= is a set"):
            await verb("load", payloads, ids=ids)


@pytest.mark.anyio
async def test_payload_with_a_none_key_does_not_fail_the_rest_of_a_batch(mesh: Mesh) -> None:
    @Agent("loader").workflow("load")
    async def load(run: Run, n: int) -> None: ...

    rows: Any = [{"n": 1, None: ["more"]}, {"n": 2}]
    assert [isinstance(one, InvalidPayload) for one in await mesh.start_many(load, rows)] == [True, False]
