"""Work in the outbox reaches the mesh if and only if its transaction commits, and equals a direct call."""

import random
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streammesh import Agent, Mesh, Run, RunHandle, remote_capability, remote_workflow
from streammesh.errors import ConfigError, MeshError
from streammesh.sql import PendingMessage
from streammesh.sql.placed_ids import id_in_first_shard, id_in_shard_of
from streammesh.testing import run_until_idle
from streammesh.wire.keys import Keys
from streammesh.wire.names import check_run_id
from streammesh.wire.task_options import ENQUEUE_KEYWORDS
from tests.serialization.test_unset_fields import ADA, profiles
from tests.sql.libraries import POOLS, POSTGRES, SQLITE, resolved
from tests.support.eventually import eventually
from tests.tasks.test_record_options import GIVEN, STORED, stored

TOMORROW = datetime.now(UTC) + timedelta(days=1)


@dataclass
class Line:
    price: Decimal
    at: datetime


@remote_capability("receipt")
def receipt(order: int, line: Line | None = None, to: str = "") -> None: ...


@remote_workflow("fulfill", version=2)
def fulfill(order: int) -> None: ...


async def fields_of(mesh, handle):
    return (await (mesh.journal.head(handle.id) if isinstance(handle, RunHandle) else handle.record())).fields


async def drain(sql, mesh):
    async with asynccontextmanager(sql.db.relay)(mesh):
        await eventually(lambda: sql.waiting() == 0)


@pytest.mark.parametrize("kind", POSTGRES + POOLS + SQLITE)
async def test_exactly_the_committed_calls_are_sent(sql, mesh, kind):
    chance, committed = random.Random(kind), []

    async def place_order(tx):
        ids = []
        for order in range(chance.randint(1, 4)):
            await sql.execute(tx, f"INSERT INTO ledger VALUES ('order', {order})")
            await sql.execute(tx, "SAVEPOINT part")
            ids.append(await resolved(sql.db.outbox(tx).enqueue(receipt, order)))
            if chance.random() < 0.3:
                await sql.execute(tx, "ROLLBACK TO part")
                ids.pop()
        if chance.random() < 0.3:
            raise LookupError
        return ids

    async with asynccontextmanager(sql.db.relay)(mesh):
        for _ in range(15):
            with suppress(LookupError):
                committed += await sql.commit(place_order)
        await eventually(lambda: sql.waiting() == 0)
    assert committed
    assert sorted(record.id for record in await mesh.tasks(limit=100)) == sorted(committed)


async def test_records_equal_those_of_direct_calls(sql, mesh):
    text = "\0 ' \" %s %(id)s :id \\ ü 🦆"
    common = {"at": TOMORROW, "deadline": TOMORROW + timedelta(hours=1), "headers": {"user": "ü"}, "key": 7}
    calls = [
        lambda to, id: to.enqueue("receipt", text=text, numbers={1: 2**63, 2: 0.1}, tags={"b", "a"}, id=id),
        lambda to, id: to.enqueue("receipt", {"to": "x", "id": 1}, id=id, priority="high", cost=2, **common),
        lambda to, id: to.enqueue(receipt.with_options(id=id, **common), 1, Line(Decimal("1.10"), TOMORROW), to="x"),
        lambda to, id: to.enqueue("receipt", {}, id=id, attempt_timeout=timedelta(minutes=2), retry_limit=0),
        lambda to, id: to.enqueue("receipt", id=id, attempt_timeout="a field", retry_limit="another"),
        lambda to, id: to.start("fulfill", key="a field", id=id),
        lambda to, id: to.start("fulfill", {"text": text}, id=id, version=3, retention=timedelta(days=2), **common),
        lambda to, id: to.start(fulfill.with_options(id=id, **common), order=1),
    ]
    await sql.send(*(lambda outbox, n=n, call=call: call(outbox, f"relayed-{n}") for n, call in enumerate(calls)))
    await drain(sql, mesh)

    async def stable_fields(handle):
        fields = await fields_of(mesh, handle)
        return {
            name: value
            for name, value in fields.items()
            if not name.endswith(("_at", "entry", "life", "arrival", "identity"))
        }

    for n, call in enumerate(calls):
        direct = await call(mesh, f"direct-{n}")
        relayed = (mesh.task if n < 5 else mesh.run)(f"relayed-{n}")
        assert await stable_fields(relayed) == await stable_fields(direct)
        assert not (await call(mesh, f"relayed-{n}")).created


@pytest.mark.parametrize("kind", SQLITE[:1])
async def test_unset_fields_stay_unset_and_a_repeated_id_compares_only_values(sql, mesh):
    agent, update, edit, seen = profiles()
    await mesh.enqueue("update", patch=ADA, via="whole task", id="whole-task")
    await mesh.start("edit", patch=ADA, via="whole run", id="whole-run")
    await sql.send(
        lambda outbox: outbox.enqueue(update, ADA, "task"),
        lambda outbox: outbox.start(edit, ADA, "run"),
        lambda outbox: outbox.enqueue(update.with_options(id="whole-task"), ADA, "whole task"),
        lambda outbox: outbox.start(edit.with_options(id="whole-run"), ADA, "whole run"),
    )
    await drain(sql, mesh)
    await run_until_idle(mesh, agent)
    assert seen["task"] == seen["run"] == {"name": "Ada"}


@pytest.mark.parametrize("kind", POSTGRES)
async def test_an_invalid_call_raises_the_error_of_mesh_and_writes_nothing(sql, mesh):
    wrong = {
        "id": ["", "a b", 7],
        "delay": ["soon", -1, float("nan")],
        "at": ["2030-01-01", TOMORROW.replace(tzinfo=None)],
        "deadline": ["never", TOMORROW.replace(tzinfo=None)],
        "headers": [{"user": 1}, {"payload": "x"}, []],
        "key": ["", "a b", 1.5],
        "priority": ["urgent", None],
        "cost": [-1, "1"],
        "version": [0, "2"],
        "retention": [-1, "long"],
    }
    options = [{name: value} for name, values in wrong.items() for value in values]
    options += [{"delay": 1, "at": TOMORROW}, {"delay": 20, "deadline": 10}]
    calls = [(verb, ("work", {}), given) for verb in ("enqueue", "start") for given in options]
    for verb, function in (("enqueue", receipt), ("start", fulfill)):
        calls += [(verb, args, {}) for args in [("Bad Name",), ("work", [1]), (function,), (print,)]]
        calls += [(verb, (callee,), {"order": value}) for callee in ("work", function) for value in (object(), 2**70)]
        calls += [(verb, (function, 1), {"delay": 1}), (verb, (function.with_options(timeout=1), 1), {})]
    expected = []
    for verb, args, fields in calls:
        with pytest.raises(MeshError) as raised:
            await getattr(mesh, verb)(*args, **fields)
        expected.append(raised.type)

    async def try_all(tx):
        outbox = sql.db.outbox(tx)
        for (verb, args, fields), error in zip(calls, expected, strict=True):
            with pytest.raises(error):
                getattr(outbox, verb)(*args, **fields)
        for args in [("a b", "paid"), ("run", 7), ("run", "paid", object())]:
            with pytest.raises(MeshError):
                outbox.signal(*args)

    await sql.commit(try_all)
    assert sql.waiting() == 0


@pytest.mark.parametrize("kind", ["sqlalchemy-sqlite"])
async def test_record_options_reach_the_task(sql, mesh):
    (id,) = await sql.send(lambda outbox: outbox.enqueue(receipt.with_options(**GIVEN), 1))
    await drain(sql, mesh)
    assert await stored(mesh.task(id)) == STORED


async def test_no_option_of_mesh_silently_becomes_a_payload_field(sql, mesh):
    options = {"enqueue": {*ENQUEUE_KEYWORDS}, "start": {*mesh._start.__kwdefaults__}}
    for verb, names in options.items():
        for name in names - {"key"}:
            with pytest.raises(MeshError):
                await sql.send(lambda outbox, verb=verb, name=name: getattr(outbox, verb)("work", **{name: [1]}))
    with pytest.raises(ConfigError, match=r"unique=.*use id="):
        await sql.send(lambda outbox: outbox.enqueue(receipt.with_options(unique="x"), 1))


async def test_relative_times_count_from_the_write(sql, mesh):
    before = datetime.now(UTC).timestamp()
    (id,) = await sql.send(lambda outbox: outbox.enqueue("receipt", delay=3600, deadline=timedelta(hours=2)))
    after = datetime.now(UTC).timestamp()
    await drain(sql, mesh)
    fields = (await mesh.task(id).record()).fields
    assert before - 0.001 <= int(fields["due"]) / 1000 - 3600 <= after
    assert before - 0.001 <= int(fields["deadline"]) / 1000 - 7200 <= after


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_pending_finds_a_task_or_run_until_it_is_sent(sql, mesh):
    await sql.send(
        lambda outbox: outbox.enqueue("receipt", {"id": "order"}, id="order-17"),
        lambda outbox: outbox.start("fulfill", id="order-18"),
        lambda outbox: outbox.signal("order-18", "paid", id="order"),
    )
    lookups = [lambda outbox, id=id: outbox.pending(id) for id in ("order-17", "order-18", "order")]
    pending = [PendingMessage("receipt", {"id": "order"}, None), PendingMessage("fulfill", {}, None), None]
    assert await sql.send(*lookups) == pending
    await drain(sql, mesh)
    assert await sql.send(*lookups) == [None] * 3


@pytest.mark.full
@pytest.mark.sharded
@pytest.mark.parametrize("kind", [*POSTGRES, "sqlalchemy-sqlite"])
async def test_a_start_its_signals_and_strictly_limited_tasks_arrive_in_order(sql, mesh):
    agent, seen = sql.agent(), []
    agent.limit("account", each="key", strict=True)

    @agent.workflow("collect")
    async def collect(run: Run) -> list[int]:
        return [await run.signal("part") for _ in range(5)]

    @agent.capability("apply", limits=["account"])
    async def apply(n: int, padding: str) -> None:
        seen.append(n)

    async def write(tx):
        outbox = sql.db.outbox(tx)
        id = await resolved(outbox.start(collect.with_options(key="ada@example.com")))
        for n in range(5):
            await resolved(outbox.signal(id, "part", n))
        for n in range(210):
            await resolved(outbox.enqueue(apply.with_options(key="ada"), n, "x" * 1_100_000 if n == 7 else ""))
        return id

    id = await sql.commit(write)
    await run_until_idle(mesh, agent)
    assert await mesh.run(id).result(timeout=30) == [0, 1, 2, 3, 4]
    assert seen == list(range(210))


@given(st.text(st.characters(min_codepoint=33, max_codepoint=122), min_size=1), st.integers(1, 24))
def test_generated_ids_are_in_the_right_shard_for_any_shard_count(key, shards):
    keys = Keys("mesh", shards)
    assert keys.shard_of(check_run_id(id_in_shard_of(key))) == keys.shard_of(key)
    assert keys.shard_of(id_in_first_shard()) == 0


async def test_each_row_carries_the_trace_context_of_its_writer(sql, url, namespace):
    from opentelemetry import context

    from streammesh.runtime.trace_context import import_trace

    def traced(verb, digit):
        def call(outbox):
            token = context.attach(
                import_trace({"traceparent": f"00-{digit * 32}-{digit * 16}-01", "baggage": f"n={digit}"})
            )
            try:
                return getattr(outbox, verb)("work")
            finally:
                context.detach(token)

        return call

    ids = await sql.send(traced("enqueue", "1"), traced("enqueue", "2"), traced("start", "3"))
    async with Mesh.connect(url, namespace=namespace, tracing=True) as mesh:
        await drain(sql, mesh)
        for digit, handle in zip("123", (mesh.task(ids[0]), mesh.task(ids[1]), mesh.run(ids[2])), strict=True):
            fields = await fields_of(mesh, handle)
            assert (fields["traceparent"][3:35], fields["header.baggage"]) == (digit * 32, f"n={digit}")


async def test_rows_in_format_1_are_delivered(sql, mesh):
    for message in (
        '{"v":1,"id":"t","verb":"enqueue","name":"work","payload":{},"options":{"at":"2100-01-01T00:00:00+00:00"}}',
        '{"v":1,"id":"r","verb":"start","name":"work","payload":{},"options":{"version":2,"retention":60.0}}',
        '{"v":1,"id":"s","verb":"signal","name":"paid","payload":5,"options":{"run":"r"}}',
    ):
        text = message[:-1] + ',"origin":"0"}'
        sql.query(f"INSERT INTO streammesh_outbox (message, created_at) VALUES ('{text}', 0)")
    await drain(sql, mesh)
    assert (await mesh.task("t").record()).fields["due"] == "4102444800000"
    assert await mesh.run("r").signal("paid", id="s") == "duplicate"


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_an_option_that_is_also_a_parameter_fails_the_work(sql, mesh):
    agent = Agent("shop")

    @agent.capability("report")
    def report(id: str = "all"):
        return id

    @agent.workflow("remind")
    async def remind(run: Run, id: str = "all"):
        return id

    async def write(tx):
        for send, name in ((sql.db.outbox(tx).enqueue, "report"), (sql.db.outbox(tx).start, "remind")):
            await resolved(send(name, id="keyword"))
            await resolved(send(name, {}, id="dict"))

    await sql.commit(write)
    await drain(sql, mesh)
    await run_until_idle(mesh, agent)
    for handle in (mesh.task, mesh.run):
        assert await handle("dict").result(0) == "all"
        with pytest.raises(MeshError, match="id= is ambiguous"):
            await handle("keyword").result(0)
