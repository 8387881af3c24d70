"""A filter selects one customer's work. The data of other customers and of unknown owners stays."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from streammesh import Debounce, Mesh, sync
from streammesh.erasure.erasure import Erased, Erasure
from streammesh.erasure.selection import Selection
from streammesh.errors import ConfigError, InvalidName, InvalidPayload, RunNotFound, TaskCancelled, TaskDead
from streammesh.gateway.attachments import Attachments
from streammesh.gateway.records import CallRecords
from tests.erasure.shop import ADA, BOB, PADDING, Customer, running, shop_agent, traces_of
from tests.support.data_scan import places_with, stored_data
from tests.support.driven_archive import Archive, archived
from tests.support.eventually import eventually


@pytest.mark.parametrize(
    ("filter", "error", "message"),
    [
        ({}, ConfigError, "is empty"),
        ({"header": {}, "runs": []}, ConfigError, "is empty"),
        ({"header": {"customer": ""}}, ConfigError, "empty value"),
        ({"header": {"customer": None}}, InvalidPayload, "expected a valid UTF-8 string"),
        ({"header": {"customer": "ada"}, "runs": ["order-7"]}, ConfigError, "either headers or IDs"),
        ({"runs": "order-7"}, ConfigError, "expected a list"),
        ({"tasks": ["*"]}, InvalidName, "invalid task id"),
    ],
)
async def test_an_invalid_filter_is_rejected(filter: dict[str, Any], error: type[Exception], message: str) -> None:
    async with Mesh.connect("memory://") as mesh:
        with pytest.raises(error, match=message):
            await mesh.erase(**filter)


def test_sync_client_erases_only_tasks_and_runs_that_match_every_given_header(namespace: str) -> None:
    with sync.Mesh.connect(f"memory://{namespace}") as mesh:
        mesh.enqueue("echo", id="both", headers={"customer": "ada", "shop": "1"})
        mesh.enqueue("echo", id="one", headers={"customer": "ada"})
        mesh.start("order", id="other", headers={"customer": "ada", "shop": "2"})
        assert mesh.erase(header={"customer": "ada", "shop": "1"}) == Erased(0, 1, 0, 0, ())
        assert ([task.id for task in mesh.tasks()], [run.id for run in mesh.runs()]) == (["one"], ["other"])


@pytest.mark.usefixtures("served")
async def test_erase_by_two_headers_keeps_dead_letters_and_archived_runs_that_have_only_one(mesh: Mesh) -> None:
    both = {"customer": "ada", "shop": "1"}
    for name, headers in (("both", both), ("customer", {"customer": "ada"}), ("shop", {"shop": "1"})):
        with pytest.raises(TaskDead):
            await mesh.call("fail", text="", id=f"task-{name}", headers=headers, timeout=30)
        await mesh.store.command("DEL", mesh.keys.task(f"task-{name}"))
        run = await mesh.start("order", {"text": "", "does": []}, id=f"run-{name}", headers=headers, retention=0)
        await run.result(30)
    storage = mesh.store.external
    assert storage is not None
    assert len(await Archive(mesh, storage, lease=60).write()) == 3

    await mesh.erase(header=both)
    assert {letter.id async for letter in mesh.dead.letters()} == {"task-customer", "task-shop"}
    assert {run.head.id for run in await archived(storage)} == {"run-customer", "run-shop"}


async def test_a_dry_run_changes_nothing_and_predicts_the_counts(mesh: Mesh, ada: Customer) -> None:
    await ada.delayed_and_queued_tasks()
    await ada.delayed_run()
    before = await stored_data(mesh)
    assert await mesh.erase(header=ada.headers, dry_run=True) == Erased(1, 3, 0, 0, ())
    assert await stored_data(mesh) == before
    assert await mesh.erase(header=ada.headers) == Erased(1, 3, 0, 0, ())
    assert await mesh.erase(header=ada.headers) == Erased(0, 0, 0, 0, ())


@pytest.mark.usefixtures("served")
async def test_erase_by_id_removes_runs_tasks_and_descendants_that_have_no_headers(mesh: Mesh) -> None:
    does = ["child child call echo", "detach call hold-limited", "call fail"]
    run = await mesh.start("order", {"text": ADA, "does": does}, id=ADA, retention=0)
    task = await mesh.enqueue("fail", text=ADA + PADDING, id=f"{ADA}-task")
    lookalike = await mesh.start("order", {"text": BOB, "does": ["call echo"]}, id=f"{ADA}:2")
    await mesh.results([run, task, lookalike], raising=False)
    await eventually(lambda: _lacks(mesh, mesh.keys.run(ADA)))
    await mesh.store.command("DEL", mesh.keys.task(task.id))

    await mesh.erase(runs=[run.id], tasks=[task.id])
    assert await lookalike.result() == BOB
    await mesh.erase(runs=[lookalike.id])
    assert await traces_of(ADA, mesh) == []


async def _lacks(mesh: Mesh, key: str) -> bool:
    return not await mesh.store.command("EXISTS", key)


async def _has_waiter(mesh: Mesh, id: str) -> bool:
    return mesh.replies.client in await mesh.store.command("HGET", mesh.keys.task(id), "waiters")


async def _is_parked(mesh: Mesh, id: str) -> bool:
    return bool(await mesh.store.command("HGET", mesh.keys.run(id), "state") == "parked")


@pytest.mark.usefixtures("served")
async def test_erasing_a_run_does_not_stop_a_parent_or_child_run_owned_by_another_customer(
    mesh: Mesh, ada: Customer, bob: Customer
) -> None:
    parent = await mesh.start("order", {"text": BOB, "does": [f"for {ADA}"]}, id="b", headers=bob.headers)
    await mesh.start("order", {"text": ADA, "does": [f"for {BOB}"]}, id="a", headers=ada.headers)
    for id in ("a:theirs", "b:theirs"):
        await eventually(lambda id=id: _is_parked(mesh, id))  # type: ignore[misc]

    assert (await mesh.erase(header=ada.headers)).runs == 2
    assert await parent.result(timeout=20) == BOB
    await mesh.run("a:theirs").signal("go")
    assert await mesh.run("a:theirs").result(timeout=20) == BOB
    assert {run.id for run in await mesh.runs()} == {"b", "a:theirs"}


@pytest.mark.usefixtures("served")
async def test_erase_keeps_the_run_of_another_customer_that_reused_the_run_id(
    mesh: Mesh, ada: Customer, bob: Customer
) -> None:
    for customer in (ada, bob):
        input = {"text": customer.name, "does": ["call echo", "vote"]}
        run = await mesh.start("order", input, id="order-7", headers=customer.headers, on_conflict="replace")
        await run.result()
    await mesh.erase(header=ada.headers)
    assert await traces_of(ADA, mesh) == []
    assert await run.result() == BOB
    assert [chunk.value async for chunk in run.stream()] == [BOB]  # type: ignore[union-attr]
    assert [(one.id, one.state) for one in await mesh.runs()] == [("order-7", "succeeded")]


@pytest.mark.parametrize("erased", [ADA, BOB])
async def test_erase_deletes_texts_from_the_millisecond_in_which_a_run_id_changed_its_owner(
    mesh: Mesh, ada: Customer, bob: Customer, gate: asyncio.Event, erased: str
) -> None:
    async with running(shop_agent(gate), mesh):
        for customer in (ada, bob):
            input = {"text": "", "does": ["call echo"]}
            run = await mesh.start("order", input, id="order-7", headers=customer.headers, on_conflict="replace")
            await run.result()
    reused_at = int((await run.history())[0]["life"], 36)
    shard = mesh.keys.shard_of(run.id)
    replies, events = mesh.keys.replies("c", shard), mesh.keys.events(shard)
    await mesh.store.command("DEL", events)
    for at, text in enumerate(("earlier", "ambiguous", "later"), reused_at - 1):
        await mesh.store.command("XADD", replies, at, "id", "run order-7", "state", "failed", "value", f"{text} text")
        await mesh.store.command("XADD", events, at, "type", "run.stuck", "run", run.id, "msg", f"{text} text")

    await mesh.erase(header={"customer": erased})
    counts = [len(await places_with(f"{text} text", mesh)) for text in ("earlier", "ambiguous", "later")]
    assert counts == ([0, 0, 2] if erased == ADA else [2, 0, 0])


async def test_erase_keeps_a_matched_task_whose_customer_header_changes_before_the_deletion(
    mesh: Mesh, ada: Customer, bob: Customer
) -> None:
    task = await mesh.enqueue("echo", text=ADA, debounce=Debounce(3600, key="echo"), headers=ada.headers)
    erasure = Erasure(mesh.store, mesh.keys, Selection.of(ada.headers, None, None))
    items = await erasure.find()
    await mesh.enqueue("echo", text=BOB, debounce=Debounce(3600, key="echo"), headers=bob.headers)
    assert (len(items), (await erasure.carry_out(items)).tasks) == (1, 0)
    assert (await task.record()).payload == {"text": BOB}


@pytest.mark.usefixtures("served")
async def test_erasing_a_run_keeps_a_large_value_that_its_fork_still_uses(mesh: Mesh) -> None:
    run = await mesh.start("order", {"text": PADDING, "does": ["call echo"]}, id="order:1")
    await run.result()
    fork = await run.fork("echo.0", id="order:2")
    await fork.result()
    await mesh.erase(runs=[run.id])
    assert (await fork.history())[0]["input"]["text"] == PADDING
    with pytest.raises(RunNotFound):
        await run.result()
    await mesh.erase(runs=[fork.id])
    assert await places_with(PADDING[:1000], mesh) == {}


async def test_erase_finds_tasks_and_runs_that_are_missing_from_the_header_index(mesh: Mesh, ada: Customer) -> None:
    await ada.delayed_run()
    await ada.delayed_and_queued_tasks()
    for shard in range(mesh.keys.shards):
        indexes = (mesh.keys.index(kind, "headers", shard) for kind in ("run", "task"))
        await mesh.store.command("DEL", *indexes)
    await mesh.store.command("XADD", mesh.keys.tasks("new"), "*", "payload", json.dumps(ADA), "customer", ADA)
    assert await mesh.erase(header=ada.headers) == Erased(1, 4, 0, 0, ())
    assert await traces_of(ADA, mesh) == []


async def test_erasing_a_task_raises_task_cancelled_in_waiting_callers_and_frees_its_debounce_key(
    mesh: Mesh, ada: Customer
) -> None:
    task = await mesh.enqueue("echo", text=ADA, debounce=Debounce(3600, key="echo"), headers=ada.headers)
    waiter = asyncio.ensure_future(task.result(timeout=20))
    await eventually(lambda: _has_waiter(mesh, task.id))
    await mesh.erase(tasks=[task.id])
    with pytest.raises(TaskCancelled, match="erasure"):
        await waiter
    assert (await mesh.enqueue("echo", text=BOB, debounce=Debounce(3600, key="echo"))).created


@pytest.mark.parametrize(("kind", "name"), [("task", "echo"), ("run", "order")])
async def test_erase_removes_a_call_submitted_through_the_gateway_and_its_message_history(
    mesh: Mesh, kind: str, name: str
) -> None:
    offer: Any = type("Offer", (), {"kind": kind, "name": name, "version": 1})
    id, calls = f"{kind[0]}-{'a' * 32}", CallRecords(mesh)
    await calls.submit(offer, {"text": ADA}, id=id, owner=ADA, notify=True)
    await Attachments(mesh).add_turn(id, "m-1", [{"text": ADA}])
    await mesh.erase(header={"gateway.owner": ADA})
    assert await traces_of(ADA, mesh) == await traces_of(id, mesh) == []
    assert not await calls.has_open(ADA, 1)


async def test_replayed_dead_letter_keeps_its_headers_even_if_its_task_record_is_gone(
    mesh: Mesh, ada: Customer, served: Mesh
) -> None:
    await ada.dead_letter_without_record()
    (letter,) = [letter async for letter in mesh.dead.letters()]
    await mesh.pause("fail")
    await mesh.dead.replay(letter)
    assert (await mesh.task(letter.id).record()).headers == ada.headers


async def test_erase_deletes_old_chunks_and_replies_of_expired_tasks_but_keeps_recent_ones(
    mesh: Mesh, ada: Customer
) -> None:
    keys, now = mesh.keys, 1000 * int((await mesh.store.command("TIME"))[0])
    for id, at in (("old", now - 700_000), ("recent", now)):
        shard = keys.shard_of(id)
        await mesh.store.command("XADD", keys.chunks(id), at, "attempt", 1, "chunks", f'["{id} text"]')
        await mesh.store.command(
            "XADD", keys.replies("c", shard), at, "id", id, "state", "failed", "value", f"{id} text"
        )
        await mesh.store.command("XADD", keys.events(shard), "*", "type", "task.failed", "task", id, "msg", "its error")
    await mesh.store.command("XADD", keys.replies("m"), 1, "id", "request", "state", "replied", "value", "a message")

    erased = await mesh.erase(header=ada.headers)
    assert [text.split()[:2] for text in erased.warnings] == [["2", "chunk"], ["2", "events"]]
    counts = [len(await places_with(text, mesh)) for text in ("old text", "recent text", "its error", "a message")]
    assert counts == [0, 2, 2, 1]
    await mesh.erase(header=ada.headers, expired_events=True)
    assert await places_with("its error", mesh) == {}


async def test_erasing_a_run_does_not_remove_the_task_of_an_auction_with_the_same_id(mesh: Mesh, ada: Customer) -> None:
    await mesh.start("order", id="42", headers=ada.headers)
    await mesh.queue.put("echo", "42/work", b"{}", "normal", ())
    assert await mesh.erase(header=ada.headers) == Erased(1, 0, 0, 0, ())
