"""A transaction function commits once for each task or step, and every attempt gets the same result."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from streammesh import Agent, Retry, Run, TaskContext, injected, step_name
from streammesh.errors import ConfigError, InvalidPayload, RunFailed, StepFailed, TaskError
from streammesh.sql import Database, transactions
from streammesh.testing import run_until_idle
from streammesh.wire.work_key import current_work
from tests.sql.libraries import POOLS, POSTGRES, SQLITE, Library, resolved
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually


@dataclass
class Entry:
    amount: Decimal
    at: datetime


@dataclass
class Payment:
    cents: int
    id: UUID = field(default_factory=uuid4)


class Model(DeclarativeBase):
    pass


class Order(Model):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


def credit_on(sql):
    @sql.transaction
    async def credit(tx, id: int) -> Entry:
        await sql.execute(tx, f"INSERT INTO ledger VALUES ('credit', {id})")
        if id < 0:
            raise LookupError(id)
        return Entry(Decimal(id), datetime.now(UTC))

    return credit


async def in_a_task(sql, mesh, handler, **options):
    agent = sql.agent(relay=False)
    agent.capability("work", retries=0)(handler)
    task = await mesh.enqueue("work", **options)
    await run_until_idle(mesh, agent)
    return await task.result(timeout=30)


@pytest.mark.parametrize("kind", POSTGRES + POOLS + SQLITE)
async def test_later_attempts_and_operator_retries_get_the_stored_typed_result(sql, mesh):
    credit, results = credit_on(sql), []

    async def handler() -> None:
        results.append(await sql.call(credit, 7))
        if len(results) < 3:
            raise Retry(after=0) if len(results) == 1 else OSError

    with pytest.raises(TaskError):
        await in_a_task(sql, mesh, handler, id="order-7")
    await mesh.queue.retry(["order-7"])
    await in_a_task(sql, mesh, handler, id="order-7")
    assert results == [Entry(Decimal(7), results[0].at)] * 3
    assert sql.ledger() == [("credit", 7)]


@pytest.mark.parametrize("kind", POSTGRES)
async def test_reused_ids_continue_as_new_and_repeated_steps_are_new_work(sql, mesh):
    agent = sql.agent()
    credit = agent.capability("credit")(credit_on(sql))

    @agent.workflow("bill")
    async def bill(run: Run, again: bool) -> None:
        for _ in range(2):
            assert (await run.step(credit, 2)).amount == 2
            await run.call(credit, 3)
        if again:
            await run.continue_as_new(again=False)

    for _ in range(2):
        await sql.send(lambda outbox: outbox.enqueue(credit.with_options(id="reused"), 1))
        await mesh.start(bill.with_options(id="reused-run", on_conflict="again"), True)
        await run_until_idle(mesh, agent, replay_every_step=True)
        assert await mesh.store.command("DEL", mesh.keys.task("reused"))
    assert [id for _, id in sql.ledger()] == [1] * 2 + [2] * 8 + [3] * 8


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_a_failed_call_writes_nothing_and_a_second_successful_call_is_rejected(sql, mesh):
    credit = credit_on(sql)

    @sql.transaction
    async def mistyped(tx) -> Entry:
        await resolved(sql.db.outbox(tx).enqueue("ping"))
        return "seven"

    async def handler() -> None:
        with pytest.raises(LookupError):
            await sql.call(credit, -1)
        with pytest.raises(InvalidPayload, match="rolled back"):
            await sql.call(mistyped)
        await sql.call(credit, 1)
        for _ in range(2):
            with pytest.raises(ConfigError, match="already called"):
                await sql.call(credit, 2)

    await in_a_task(sql, mesh, handler)
    assert (sql.ledger(), sql.waiting()) == ([("credit", 1)], 0)


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_every_call_outside_a_task_commits(sql):
    credit = credit_on(sql)
    assert [(await sql.call(credit, 1)).amount for _ in range(2)] == [1, 1]
    assert (sql.ledger(), sql.query("SELECT id FROM streammesh_done")) == ([("credit", 1)] * 2, [])


@pytest.mark.parametrize("level", ["read committed", "repeatable read", "serializable"])
@pytest.mark.parametrize("kind", POSTGRES)
async def test_concurrent_attempts_run_the_function_once(sql, kind, level, monkeypatch):
    class SameTask:
        stopped = False

        def __init__(self):
            self.key, self.transactions, self.function = "same", set(), None

    monkeypatch.setattr(transactions, "current_attempt", SameTask)
    sql.query(f"ALTER DATABASE {sql.url.rpartition('/')[2]} SET default_transaction_isolation = '{level}'")
    calls = itertools.count()
    async with Library(kind, sql.url) as strict:

        @strict.transaction
        async def credit(tx) -> int:
            waiters = "SELECT count(*) FROM pg_locks WHERE transactionid = pg_current_xact_id()::xid AND NOT granted"
            await strict.execute(tx, f"DO $$ BEGIN WHILE ({waiters}) < 3 LOOP PERFORM pg_sleep(0.01); END LOOP; END $$")
            return next(calls)

        assert await asyncio.gather(*(strict.call(credit) for _ in range(4))) == [0] * 4


@pytest.mark.parametrize("kind", POSTGRES)
async def test_serialization_failures_and_deadlocks_are_retried_ten_times(sql, monkeypatch):
    monkeypatch.setattr(transactions.random, "uniform", min)

    @sql.transaction
    async def credit(tx, codes) -> None:
        await sql.execute(tx, "INSERT INTO ledger VALUES ('credit', 1)")
        if codes:
            await sql.execute(tx, f"DO $$ BEGIN RAISE 'planted' USING ERRCODE = '{codes.pop()}'; END $$")

    await sql.call(credit, ["40001", "40P01"] * 5)
    for codes in (["40001"] * 11, ["23505"]):
        with pytest.raises(Exception, match="planted"):
            await sql.call(credit, codes)
    assert sql.ledger() == [("credit", 1)]


@pytest.mark.parametrize("kind", POSTGRES)
async def test_a_lost_commit_reply_neither_fails_the_task_nor_repeats_the_write(sql, kind, mesh, postgres):
    async with Line(postgres.port) as line:
        port = line.url.rpartition(":")[2].removesuffix("/0")
        async with Library(kind, sql.url.replace(f":{postgres.port}/", f":{port}/")) as unreliable:

            @unreliable.transaction
            async def credit(tx, id: int) -> int:
                await unreliable.execute(tx, f"INSERT INTO ledger VALUES ('credit', {id})")
                line.lose_reply_to(b"COMMIT")
                return id

            agent = unreliable.agent(relay=False)
            task = await mesh.enqueue(agent.capability("credit", retries=0)(credit), 1)
            await run_until_idle(mesh, agent)
            assert await task.result(timeout=30) == 1
            # Outside a task there is no marker, so a retry could write twice.
            with pytest.raises(Exception, match="may have committed"):
                await unreliable.call(credit, 2)
        assert line.cuts == 2
    assert sql.ledger() == [("credit", 1), ("credit", 2)]


@pytest.mark.parametrize("kind", ["sqlalchemy", "sqlalchemy-async", "sqlalchemy-sqlite", "sqlalchemy-async-sqlite"])
async def test_session_commit_inside_the_function_does_not_commit_early(sql):
    @sql.transaction
    async def place(session, id: int, fail: bool) -> None:
        session.add(Order(id=id))
        await resolved(session.commit())
        session.add(Order(id=id + 1))
        if fail:
            raise LookupError

    with pytest.raises(LookupError):
        await sql.call(place, 1, True)
    await sql.call(place, 3, False)
    assert sql.query("SELECT id FROM orders ORDER BY id") == [(3,), (4,)]


@pytest.mark.parametrize("kind", ["psycopg", "psycopg-async", "pool", "pool-async"])
async def test_psycopg_rollback_is_not_taken_for_a_commit(sql):
    @sql.transaction
    async def credit(tx) -> int:
        await sql.execute(tx, "INSERT INTO ledger VALUES ('credit', 1)")
        raise psycopg.Rollback

    with pytest.raises(ConfigError, match="wrote nothing"):
        await sql.call(credit)
    assert sql.ledger() == []


async def test_a_marker_without_a_result_is_not_taken_for_a_success(sql, mesh):
    @sql.db.transaction
    def credit(session) -> None:
        session.connection().commit()
        raise Retry(after=0)

    with pytest.raises(TaskError, match="committed without a result"):
        await in_a_task(sql, mesh, credit)


@pytest.mark.parametrize("kind", ["django"])
async def test_a_failing_on_commit_callback_does_not_repeat_the_transaction(sql):
    from django.db import connections, transaction

    def conflict():
        connections[sql.source.alias].cursor().execute("DO $$ BEGIN RAISE serialization_failure; END $$")

    @sql.transaction
    async def credit(tx) -> None:
        await sql.execute(tx, "INSERT INTO ledger VALUES ('credit', 1)")
        transaction.on_commit(conflict, using=sql.source.alias)

    with pytest.raises(Exception, match="after the transaction had committed"):
        await sql.call(credit)
    assert sql.ledger() == [("credit", 1)]


async def test_a_renamed_function_finds_its_marker_by_name(sql, mesh):
    versions = [sql.db.transaction(name="credit")(function) for function in (lambda tx: "new", lambda tx: "old")]

    def handler() -> str:
        result = versions.pop()()
        if versions:
            raise Retry(after=0)
        return result

    assert await in_a_task(sql, mesh, handler) == "old"


@pytest.mark.parametrize("name", [None, "credit"])
@pytest.mark.parametrize("above", [False, True])
async def test_a_renamed_step_finds_the_marker_of_its_interrupted_attempt(sql, mesh, name, above):
    def award(tx, points: int) -> str:
        return "old"

    def grant(tx, points: int) -> str:
        return "new"

    def release(step, fails):
        agent = sql.agent(relay=False)

        @agent.around
        async def lose_the_result(work):
            yield
            if fails and work.kind == "step":
                raise OSError

        @agent.workflow("flow")
        async def flow(run: Run) -> str:
            return await run.step(step, 5)

        return agent

    transaction, keep = sql.db.transaction(name=name), step_name("award")
    run = await mesh.start("flow")
    await run_until_idle(mesh, release(transaction(award), fails=True))
    assert [record["path"] for record in await run.history() if record["what"] == "step"] == ["award.0"]
    await run.retry()
    await run_until_idle(mesh, release(keep(transaction(grant)) if above else transaction(keep(grant)), fails=False))
    assert await run.result(timeout=30) == "old"


async def test_a_sessionmaker_supplies_the_session_class(sql):
    class Custom(Session):
        pass

    assert Database(sessionmaker(sql.source, class_=Custom)).transaction(lambda session: isinstance(session, Custom))()


async def test_calls_that_could_not_commit_exactly_once_are_rejected(sql, mesh):
    agent, credit = sql.agent(), credit_on(sql)
    with pytest.raises(ConfigError, match="cannot be nested"):
        sql.db.transaction(lambda session: credit(1))()
    with pytest.raises(ConfigError, match="autocommit"):
        Database(sql.source.execution_options(isolation_level="AUTOCOMMIT")).transaction(lambda session: None)()

    @agent.workflow("direct")
    async def direct(run: Run, outbox: bool) -> None:
        with Session(sql.source) as session:
            sql.db.outbox(session).enqueue("ping") if outbox else credit(1)

    handles = [await mesh.start(direct, outbox) for outbox in (False, True)]
    await run_until_idle(mesh, agent)
    for handle in handles:
        with pytest.raises(RunFailed, match=r"run\.step"):
            await handle.result(timeout=30)
    assert sql.ledger() == []


async def test_a_row_that_is_sent_again_after_its_task_has_expired_writes_once(sql, mesh):
    agent = sql.agent()
    credit = agent.capability("credit")(credit_on(sql))
    ids = await sql.send(
        lambda outbox: outbox.enqueue(credit, 1), lambda outbox: outbox.enqueue(credit.with_options(id="a"), 2)
    )
    sql.query("CREATE TABLE backup AS SELECT * FROM streammesh_outbox")
    for _ in range(2):
        assert (await run_until_idle(mesh, agent)).attempts == 2
        await mesh.store.command("DEL", *map(mesh.keys.task, ids))
        sql.query("INSERT INTO streammesh_outbox SELECT * FROM backup")
    assert sql.ledger() == [("credit", 1), ("credit", 2)]


@pytest.mark.parametrize("kind", ["django", "sqlalchemy-async", "sqlalchemy-sqlite"])
async def test_no_call_gets_the_result_of_a_call_with_other_arguments(sql, mesh):
    agent, credit, returned = sql.agent(relay=False, slots=2), credit_on(sql), []

    @agent.capability("work")
    async def work(ctx: TaskContext, attempts: list[list[int]]) -> None:
        for id in attempts[ctx.attempt - 1]:
            with suppress(ConfigError, LookupError):
                returned.append((id, (await sql.call(credit, id)).amount))
        if ctx.attempt == 1:
            raise Retry(after=0)

    cases = list(itertools.product([(1,), *itertools.permutations([1, 2, -1], 2)], [(1, 2), (2,), (-1, 1)]))
    await mesh.enqueue_many(work, [{"attempts": attempts} for attempts in cases])
    assert (await run_until_idle(mesh, agent)).succeeded == len(sql.ledger()) == len(cases)
    assert set(returned) == {(1, 1), (2, 2)}
    assert len(returned) > len(cases)


@pytest.mark.parametrize("kind", ["django", "sqlalchemy-async"])
async def test_a_changed_argument_raises_until_the_function_ignores_it(sql, mesh):
    async def save(tx, order: int, scan: bytes, text: str) -> str:
        await sql.execute(tx, f"INSERT INTO ledger VALUES ('{text}', {order})")
        return text

    deployed = sql.transaction(save)

    async def handler(ctx: TaskContext) -> str:
        text = await sql.call(deployed, 7, b"%PDF", f"draft {ctx.attempt}")
        if ctx.attempt == 1:
            raise Retry(after=0)
        return text

    with pytest.raises(TaskError, match=r"wrote nothing.*another 'text'\..*ignore=\['text'\]"):
        await in_a_task(sql, mesh, handler, id="order-7")
    deployed = sql.transaction(save, ignore=["text"])
    await mesh.queue.retry(["order-7"])
    assert await in_a_task(sql, mesh, handler, id="order-7") == "draft 1"
    assert sql.ledger() == [("draft 1", 7)]


async def test_an_argument_that_cannot_be_compared_is_rejected_before_the_first_write(sql, mesh):
    def place(session, order, id: int) -> None:
        session.add(Order(id=id))

    def handler(ctx: TaskContext) -> None:
        with pytest.raises(ConfigError, match="argument 'order' of type Order"):
            sql.db.transaction(place)(Order(), 1)
        ignoring = sql.db.transaction(ignore=["order"])(place)
        if ctx.attempt == 1:
            ignoring(Order(), 2)
            raise Retry(after=0)
        with pytest.raises(ConfigError, match="another 'id'"):
            ignoring(Order(), 3)
        ignoring(id=2, order=None)

    await in_a_task(sql, mesh, handler)
    assert sql.query("SELECT id FROM orders") == [(2,)]
    with pytest.raises(ConfigError, match=r"unknown parameter 'session'.*\['order', 'id'\]"):
        sql.db.transaction(ignore=["session"])(place)


@pytest.mark.parametrize("kind", ["sqlalchemy", "sqlalchemy-async"])
async def test_a_function_that_is_the_handler_or_step_may_get_resources_and_generated_fields(sql, mesh, monkeypatch):
    agent, answered, run_once = sql.agent(relay=False), set(), transactions._TransactionCall.reserved

    @contextmanager
    def fail_after_the_first_commit(call):
        with run_once(call):
            yield
        if call._marker not in answered:
            answered.add(call._marker)
            raise OSError

    monkeypatch.setattr(transactions._TransactionCall, "reserved", fail_after_the_first_commit)

    @agent.lifespan
    async def library() -> AsyncIterator[Library]:
        yield sql

    @agent.capability("pay", retries=1)
    @sql.transaction
    async def pay(tx, payment: Payment, library: Library = injected) -> None:
        await sql.execute(tx, f"INSERT INTO ledger VALUES ('pay', {payment.cents})")

    @agent.workflow("bill")
    async def bill(run: Run) -> None:
        await run.step(pay, Payment(2), retries=1)

    handles = [await mesh.enqueue("pay", payment={"cents": 1}), await mesh.start(bill)]
    await run_until_idle(mesh, agent)
    assert await mesh.results(handles) == [None, None]
    assert (len(answered), sql.ledger()) == (2, [("pay", 1), ("pay", 2)])


@pytest.mark.parametrize("verb", ["step", "call"])
@pytest.mark.parametrize("shifting", [False, True], ids=["stable arguments", "run.now() as an argument"])
async def test_retrying_a_run_never_repeats_the_commit_of_a_failed_step(sql, mesh, verb, shifting):
    agent, credit, mail_is_down = sql.agent(relay=False), credit_on(sql), True

    @agent.capability("credit-and-mail")
    def credit_and_mail(id: int, at: str) -> None:
        credit(id)
        if mail_is_down:
            raise OSError

    @agent.workflow("bill")
    async def bill(run: Run) -> None:
        errors = []
        for id in range(3):
            now = str(run.now())
            try:
                await getattr(run, verb)(credit_and_mail, id, now if shifting else "")
            except StepFailed as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("failed items", errors)

    handle = await mesh.start(bill)
    await run_until_idle(mesh, agent)
    mail_is_down = False
    for _ in range(2 if shifting else 1):
        await handle.retry()
        await run_until_idle(mesh, agent, replay_every_step=True)
        assert sql.ledger() == [("credit", id) for id in range(3)]
        with pytest.raises(RunFailed, match="cannot tell whether") if shifting else nullcontext():
            await handle.result(timeout=30)


async def test_a_call_from_a_thread_without_the_task_context_logs_a_warning(sql, mesh, caplog):
    in_pool = sql.db.transaction(name="in-pool")(lambda session: None)

    def handler() -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(in_pool).result()

    await in_a_task(sql, mesh, handler)
    assert "use asyncio.to_thread" in caplog.text


@pytest.mark.parametrize("own_pool", [False, True])
async def test_a_call_through_run_in_executor_commits_once(sql, mesh, own_pool):
    credit, calls = credit_on(sql), []

    async def handler() -> None:
        calls.append(await asyncio.get_running_loop().run_in_executor(pool if own_pool else None, credit, 7))
        if len(calls) == 1:
            raise Retry(after=0)

    with ThreadPoolExecutor(1) as pool:
        await in_a_task(sql, mesh, handler)
        assert pool.submit(current_work.get).result() is None
    assert (len(calls), sql.ledger()) == (2, [("credit", 7)])


@pytest.mark.parametrize("kind", ["psycopg", "psycopg-async"])
async def test_a_url_limits_its_concurrent_connections(sql, kind, monkeypatch):
    monkeypatch.setattr("streammesh.sql_drivers.psycopg.MAX_CONNECTIONS", 2)
    limited, running = Library(kind, sql.url), set()

    @limited.transaction
    async def count_running(tx) -> int:
        running.add(tx)
        await limited.execute(tx, "SELECT pg_sleep(0.05)")
        count = len(running)
        running.remove(tx)
        return count

    assert max(await asyncio.gather(*(limited.call(count_running) for _ in range(6)))) <= 2


@pytest.mark.parametrize("kind", ["django"])
async def test_a_backlog_of_django_steps_uses_few_connections_and_leaves_none_open(sql, mesh, monkeypatch):
    monkeypatch.setattr("streammesh.sql_drivers.django.MAX_CONNECTIONS", 2)
    agent, connection, running, used = Agent("shop"), sql.source, set(), []

    @Database(connection).transaction
    def count_running() -> int:
        from django.db import connections

        running.add(own := connections[connection.alias])
        own.cursor().execute("SELECT pg_sleep(0.05)")
        used.append(own.connection)
        count = len(running)
        running.remove(own)
        return count

    @agent.workflow("backlog")
    async def backlog(run: Run) -> int:
        return max(await asyncio.gather(*(run.step(count_running) for _ in range(6))))

    handle = await mesh.start(backlog)
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=30) <= 2
    assert [each.closed for each in used] == [True] * 6


@pytest.mark.parametrize("kind", ["sqlalchemy", "pool"])
async def test_a_task_waits_for_a_connection_beyond_the_timeout_of_the_pool(sql, kind, mesh, caplog):
    if kind == "pool":
        source = ConnectionPool(sql.url, min_size=1, timeout=0.05, open=True)
        source.wait()
        taken, close = source.connection(), source.close
    else:
        source = create_engine(sql.source.url, pool_size=1, max_overflow=0, pool_timeout=0.05)
        taken, close = source.connect(), source.dispose

    @Database(source).transaction
    def answer(tx) -> int:
        return 42

    with taken:
        result = asyncio.create_task(in_a_task(sql, mesh, answer))
        await eventually(lambda: "waits for a database connection" in caplog.text or result.done())
    assert await result == 42
    close()
