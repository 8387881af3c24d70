"""Batch handlers process many tasks in one call, and each task is settled separately."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import GenericAlias
from typing import Any, TypedDict

import pydantic
import pytest

from streammesh import Agent, Mesh, Reject, Retry, Run, TaskContext, injected
from streammesh.errors import ConfigError, TaskCancelled, TaskDead, TaskFailed
from streammesh.handlers import batch
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


@dataclass
class Text:
    text: str
    lang: str = "en"


async def test_batch_call_returns_one_result_per_task(mesh: Mesh, serve: Serve) -> None:
    agent, sizes = Agent("ann", slots=1), []

    @agent.batch("embed", size=20, wait=0.05)
    async def embed(texts: list[Text]) -> list[str | Reject]:
        sizes.append(len(texts))
        return [f"{one.text} {one.lang}" if one.text else Reject("no text") for one in texts]

    await serve(agent)
    texts = [{"text": f"t{n}"} for n in range(200)]
    assert [result async for result in mesh.map("embed", texts)] == [f"t{n} en" for n in range(200)]
    assert max(sizes) <= 20
    assert len(sizes) < 60
    assert await mesh.call(embed, Text("one", "de")) == "one de"
    assert await mesh.call("embed", text="one") == "one en"
    with pytest.raises(TaskFailed, match="no text"):
        await mesh.call(embed, Text(""))
    with pytest.raises(TaskDead, match="is missing text and has unknown fields: txt; embed takes text, lang"):
        await mesh.call("embed", txt="one")


async def test_tasks_in_a_batch_are_retried_and_cancelled_individually(mesh: Mesh, serve: Serve) -> None:
    agent, begun, go_on = Agent("ann"), asyncio.Event(), asyncio.Event()
    seen: list[TaskContext] = []

    @agent.batch("store", size=4, wait=2)
    async def store(rows: list[dict[str, Any]], tasks: list[TaskContext]) -> list[Any]:
        if len(rows) < 4:
            return [f"{one['n']} at attempt {task.attempt}" for one, task in zip(rows, tasks, strict=True)]
        seen.extend(tasks)
        begun.set()
        await go_on.wait()
        return ["done", Retry(0), ValueError("bad row"), "done"]

    tasks = [await mesh.enqueue("store", n=n, id=f"r{n}") for n in range(4)]
    # Queued tasks are claimed together, so the batch is full before its wait ends.
    await serve(agent)
    await begun.wait()
    order = [task.id for task in seen]
    await mesh.task(order[3]).cancel()
    with pytest.raises(TaskCancelled):
        await mesh.task(order[3]).result()
    assert seen[3].cancel_requested
    go_on.set()
    assert await mesh.task(order[0]).result() == "done"
    with pytest.raises(TaskDead, match="bad row"):
        await mesh.task(order[2]).result()
    assert await mesh.task(order[1]).result() == f"{order[1][1:]} at attempt 2"
    assert len(tasks) == 4


async def test_handler_error_or_wrong_result_count_fails_the_whole_batch(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("ann")

    @agent.batch("few", size=3, wait=20)
    async def few(rows: list[dict[str, Any]]) -> list[int]:
        return [1]

    @agent.batch("broken", size=3, wait=20, timeout=0.05)
    async def broken(rows: list[dict[str, Any]]) -> None:
        if rows[0]["n"]:
            raise OSError("no disk")
        await asyncio.Event().wait()

    await serve(agent)
    for capability, n, why in (("few", 1, "1 results for 3 tasks"), ("broken", 1, "no disk"), ("broken", 0, "longer")):
        found = [one async for one in mesh.map(capability, [{"n": n}] * 3, raising=False)]
        assert all(isinstance(one, TaskDead) and why in str(one) for one in found), found


async def test_batch_is_dead_lettered_if_the_handler_returns_results_after_reordering_the_input_list(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("ann")

    @agent.batch("sorts", size=3, wait=20)
    def sorts(rows: list[dict[str, Any]]) -> Any:
        rows.reverse()
        return [None] * 3 if rows[0]["quiet"] else [row["n"] for row in rows]

    await serve(agent)
    rows = [{"n": n, "quiet": False} for n in range(3)]
    found = [one async for one in mesh.map("sorts", rows, raising=False)]
    assert all(isinstance(one, TaskDead) and "reordered its input list" in str(one) for one in found), found
    assert [one async for one in mesh.map("sorts", [row | {"quiet": True} for row in rows])] == [None] * 3


@dataclass
class Checked:
    owner: str
    thread: int = 0

    def __post_init__(self) -> None:
        self.thread = threading.get_ident()
        if self.owner == "nobody":
            raise ValueError("nobody owns nothing")


async def test_payloads_are_deserialized_in_the_handler_thread_and_only_the_invalid_task_fails(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("ann")

    @agent.batch("check", size=3, wait=60)
    def check(given: list[Checked]) -> list[bool]:
        return [one.thread == threading.get_ident() for one in given]

    await serve(agent)
    tasks = [await mesh.enqueue("check", owner=name) for name in ("ada", "nobody", "bob")]
    assert [await tasks[0].result(20), await tasks[2].result(20)] == [True, True]
    with pytest.raises(TaskDead, match="nobody owns nothing") as dead:
        await tasks[1].result(20)
    assert dead.value.reason == "invalid_payload"


@pytest.mark.parametrize("left", [0, 1])
async def test_hanging_batch_call_does_not_block_later_tasks(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, left: int
) -> None:
    monkeypatch.setattr(batch, "MAX_ABANDONED_THREADS", left)
    over = threading.Event()

    def offered(name: str) -> Agent:
        agent = Agent(name)

        @agent.batch("embed", size=1, at_once=1, timeout=0.1)
        def embed(texts: list[dict[str, Any]]) -> list[str]:
            if texts[0]["text"] == "hang":
                over.wait()
            return [name]

        return agent

    await serve(offered("ann"))
    with pytest.raises(TaskDead, match="embed took longer"):
        await mesh.call("embed", text="hang", timeout=20)
    try:
        if not left:
            await serve(offered("bob"))
        tasks = [await mesh.enqueue("embed", text="fine") for _ in range(5)]
        assert {await task.result(30) for task in tasks} == ({"ann"} if left else {"bob"})
    finally:
        over.set()


async def test_batches_do_not_mix_keys_and_sync_handlers_run_in_a_thread(mesh: Mesh, serve: Serve) -> None:
    agent, groups = Agent("ann"), []

    class Pool:
        name = "pool"

    @agent.lifespan
    async def pool() -> Any:
        yield Pool()

    @agent.batch("insert", size=50, wait=0.05, by="key")
    def insert(rows: list[dict[str, int]], tasks: list[TaskContext], pool: Pool = injected) -> None:
        assert threading.current_thread() is not threading.main_thread()
        groups.append(({task.key for task in tasks}, len(rows)))

    @agent.workflow("load")
    async def load(run: Run) -> int:
        return len(await run.map("insert", [{"n": n} for n in range(30)]))

    await serve(agent)
    tasks = [await mesh.enqueue("insert", n=n, key="ab"[n % 2]) for n in range(40)]
    assert await mesh.results(tasks) == [None] * 40
    assert {len(keys) for keys, _ in groups} == {1}
    assert await (await mesh.start("load")).result() == 30


async def test_batches_grouped_by_key_reach_full_size_even_if_keys_are_enqueued_interleaved(
    mesh: Mesh, serve: Serve
) -> None:
    agent, calls = Agent("ann"), []

    @agent.batch("insert", size=10, wait=60, by="key")
    async def insert(rows: list[dict[str, int]], tasks: list[TaskContext]) -> None:
        calls.append((len({task.key for task in tasks}), len(rows)))

    tasks = await asyncio.gather(*(mesh.enqueue("insert", n=n, key=n % 30) for n in range(300)))
    await serve(agent)
    await mesh.results(tasks, timeout=30)
    assert calls == [(1, 10)] * 30


async def test_agent_claims_at_most_two_batches_of_one_key_and_leaves_the_rest_to_other_agents(
    mesh: Mesh, serve: Serve
) -> None:
    held, release = [], asyncio.Event()

    def make(name: str) -> Agent:
        agent = Agent(name)

        @agent.batch("insert", size=10, wait=60, by="key")
        async def insert(rows: list[dict[str, int]]) -> None:
            held.extend(rows)
            await release.wait()

        return agent

    tasks = await mesh.enqueue_many("insert", [{"n": n} for n in range(40)], key="acme")
    await serve(make("ann"))
    await eventually(lambda: len(held) == 20)
    await serve(make("bob"))
    await eventually(lambda: len(held) == 40)
    release.set()
    await mesh.results(tasks, timeout=30)


#: An agent of which the one bad task kills the process; another one follows it. The arguments: url, namespace, ledger.
POISONED = """
import os, signal, sys
from streammesh import Agent

url, namespace, ledger = sys.argv[1:]
agent = Agent("ann")
book = os.open(ledger, os.O_WRONLY | os.O_APPEND)

@agent.batch("embed", size=10, wait=0.2)
async def embed(rows: list[dict]) -> list[int]:
    os.write(book, (" ".join(str(one["n"]) for one in rows) + "\\n").encode())
    if any(one["n"] == 7 for one in rows):
        os._exit(1)
    return [one["n"] for one in rows]

signal.signal(signal.SIGTERM, signal.SIG_IGN)
code = 1
while code == 1:
    child = os.fork()
    if child == 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os._exit(agent.run(url, namespace=namespace))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""


@pytest.mark.full
async def test_poison_task_in_a_batch_is_dead_lettered_and_the_other_tasks_succeed(mesh: Mesh, tmp_path: Path) -> None:
    """After the death of the first agent each task goes alone."""
    ledger = tmp_path / "ledger"
    ledger.touch()
    tasks = [await mesh.enqueue("embed", n=n) for n in range(10)]
    command = [sys.executable, "-c", POISONED, mesh.url, mesh.namespace, str(ledger)]
    agents = subprocess.Popen(command, start_new_session=True)

    async def ended(id: str) -> bool:
        return (await mesh.task(id).record()).state.final

    try:
        for task in tasks:
            await eventually(partial(ended, task.id), timeout=90)
        states = [str((await task.record()).state) for task in tasks]
        assert states == ["succeeded"] * 7 + ["dead"] + ["succeeded"] * 2, ledger.read_text()
        assert "7" in ledger.read_text().split("\n")[1:], "it was tried alone"
    finally:
        os.killpg(agents.pid, signal.SIGTERM)
        agents.wait()


def test_invalid_batch_declarations_raise_config_error_with_a_fix() -> None:
    agent = Agent("ann")
    with pytest.raises(ConfigError, match="takes a list of payloads"):
        agent.batch("a")(test_invalid_batch_declarations_raise_config_error_with_a_fix)  # type: ignore[arg-type]

    async def words(items: list[str]) -> list[int]:
        return [len(one) for one in items]

    with pytest.raises(ConfigError, match=r"list\[str\]; use a list of dataclasses"):
        agent.batch("a")(words)

    async def pair(items: list[Text], other: int) -> list[int]:
        return [other for _ in items]

    with pytest.raises(ConfigError, match="unexpected parameter 'other'"):
        agent.batch("a")(pair)
    with pytest.raises(ConfigError, match="size=0: expected an integer"):
        agent.batch("a", size=0)(words)


def test_batch_rejects_an_isolation_other_than_process() -> None:
    with pytest.raises(ConfigError, match="invalid isolation='rq'"):
        Agent("shop").batch("embed", isolation="rq")


async def test_batch_call_that_ignores_cancellation_is_logged_and_the_next_task_is_requeued(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent, free = Agent("deaf"), asyncio.Event()

    @agent.batch("embed", wait=0, timeout=0.01, at_once=1)
    async def embed(texts: list[dict[str, Any]]) -> None:
        try:
            await free.wait()
        except asyncio.CancelledError:
            await free.wait()

    await serve(agent)
    await mesh.enqueue("embed")
    await eventually(lambda: "a call of embed ignored its cancellation" in caplog.text)
    # The next task does not wait here for a turn that may never come.
    task = await mesh.enqueue("embed")

    async def handed_back() -> bool:
        record = await task.record()
        return record.attempt > 0 and record.state in ("queued", "delayed")

    await eventually(handed_back)
    await task.cancel()
    free.set()


class Line(TypedDict):
    price: Decimal


class Event(pydantic.BaseModel, extra="allow"):
    kind: str


class Mail(pydantic.BaseModel):
    sender: str = pydantic.Field(alias="from")


class Box(pydantic.BaseModel):
    width: int

    @pydantic.computed_field
    def area(self) -> int:
        return self.width**2


@dataclass
class Counted:
    text: str
    length: int = field(init=False, default=0)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (Line, {"price": Decimal(15)}),
        (dict[str, Decimal], {"price": Decimal(15)}),
        (Event, Event.model_validate({"kind": "a", "more": 1})),
        (Mail, Mail.model_validate({"from": "ada"})),
        (Box, Box(width=2)),
        (Counted, Counted("text")),
    ],
)
@pytest.mark.parametrize(
    "results",
    [lambda kind: GenericAlias(list, kind) | None, lambda kind: GenericAlias(tuple, (kind, ...))],
    ids=["list", "tuple"],
)
async def test_batch_deserializes_payloads_like_a_capability(
    mesh: Mesh, serve: Serve, kind: Any, payload: Any, results: Any
) -> None:
    agent, got = Agent("a"), []

    async def echo(payloads: Any) -> Any:
        got.extend(payloads)
        return payloads

    echo.__annotations__ = {"payloads": GenericAlias(list, kind), "return": results(kind)}
    declared: Any = agent.batch("echo", wait=0)(echo)
    await serve(agent)
    assert [await mesh.call(declared.with_options(timeout=10), payload)] == got == [payload]


async def test_batch_payload_with_an_unknown_field_is_rejected_if_its_model_uses_field_aliases(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("a")

    @agent.batch("mails", wait=0)
    async def mails(payloads: list[Mail]) -> None: ...

    await serve(agent)
    task = await mesh.enqueue("mails", {"from": "ada", "too": "bob"})
    with pytest.raises(TaskDead, match="unknown fields: too"):
        await task.result(10)
    await mesh.store.command("DEL", mesh.keys.dead("mails", mesh.keys.shard_of(task.id)))


async def test_context_annotation_may_be_imported_only_for_type_checking(mesh: Mesh, serve: Serve) -> None:
    async def ids(tasks: Any, rows: list[dict[str, int]]) -> list[str]:
        return [task.id for task in tasks]

    ids.__annotations__["tasks"] = "list[unknown.TaskContext]"
    agent = Agent("shop")
    agent.batch("ids", size=1)(ids)
    await serve(agent)
    assert await mesh.call("ids", n=1, id="first", timeout=10) == "first"


async def test_batch_result_is_serialized_before_a_concurrent_batch_can_mutate_it(mesh: Mesh, serve: Serve) -> None:
    agent, buffer, both = Agent("ann"), {"text": ""}, asyncio.Barrier(2)

    @agent.batch("echo", size=1, at_once=2)
    async def echo(texts: list[Text]) -> list[dict[str, str]]:
        await both.wait()
        buffer["text"] = texts[0].text
        return [buffer]

    await serve(agent)
    assert [one["text"] async for one in mesh.map("echo", [{"text": "a"}, {"text": "b"}])] == ["a", "b"]


async def test_task_is_deferred_briefly_while_a_timed_out_batch_handler_is_still_cleaning_up(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch, "MAX_REFUSAL_S", 600)
    agent, cleaned = Agent("shop"), asyncio.Event()

    @agent.batch("save", wait=0.01, timeout=0.05, at_once=1)
    async def save(rows: list[dict[str, bool]]) -> None:
        try:
            await asyncio.sleep(100 if rows[0]["slow"] else 0)
        finally:
            await cleaned.wait()

    async def put_off() -> bool:
        return "refused" in (await task.record()).fields.get("error", "")

    await serve(agent)
    await mesh.enqueue("save", slow=True)
    await eventually(lambda: "counts against at_once" in caplog.text)
    task = await mesh.enqueue("save", slow=False)
    await eventually(put_off)
    cleaned.set()
    await task.result(30)
