"""The relay has its own connection, and neither it nor a transaction stays on a connection that cannot work."""

import asyncio
import threading
from contextlib import ExitStack, aclosing

import psycopg
import pytest
from opentelemetry import context
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import NullPool, create_engine, event

from streammesh.sql import Database, relay, relay_connection, transactions
from streammesh.sql.relay_connection import RelayConnection
from streammesh.sql_drivers.database_errors import UnusableConnection, is_disconnect
from tests.sql.libraries import POOLS, POSTGRES, Library, query
from tests.sql.relays import drained, relaying, task, task_ids
from tests.sql.test_transactions import credit_on, in_a_task
from tests.support.eventually import eventually
from tests.support.postgres import Endpoint, PgBouncer, Postgres, find_program

#: One library for each way to cut a connection. The others are slow variants.
CUTS = ("django", "sqlalchemy-async", "pool-async")
EVERY = [*CUTS, *(pytest.param(kind, marks=pytest.mark.slow) for kind in POSTGRES + POOLS if kind not in CUTS)]


@pytest.fixture
def endpoint(postgres):
    with Endpoint(postgres.port) as endpoint:
        yield endpoint


@pytest.fixture
async def proxied(sql, endpoint):
    async with Library(sql.kind, endpoint.url(sql.url.rpartition("/")[2])) as library:
        yield library


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(relay_connection, "QUIET_S", 0.2)
    monkeypatch.setattr(relay_connection, "CONFIRM_S", 0.5)


@pytest.fixture(scope="module")
def pair(postgres):
    """A primary and its replica. The session's server has too many databases to copy."""
    with Postgres() as primary:
        Database(primary.url()).create_tables()
        query(primary.url(), "CREATE TABLE ledger (kind TEXT, id INTEGER)")
        with Postgres(replica_of=primary) as replica:
            yield primary, replica


def relay_threads():
    return {thread for thread in threading.enumerate() if thread.name == "streammesh-sql"}


@pytest.mark.parametrize("kind", POSTGRES + POOLS)
async def test_the_relay_and_a_transaction_leave_a_replica(kind, pair, mesh, caplog, django_settings, monkeypatch):
    monkeypatch.setattr(transactions, "READ_ONLY_DELAY_S", 0.02)
    monkeypatch.setattr(transactions, "READ_ONLY_RETRIES", 1500)
    primary, replica = pair
    with psycopg.connect(primary.url()) as connection:
        connection.execute("DELETE FROM ledger")
        task(kind)(Database(primary.url()).outbox(connection))
    await eventually(lambda: query(replica.url(), f"SELECT 1 FROM streammesh_outbox WHERE message ~ '\"{kind}\"'"))
    with Endpoint(replica.port) as endpoint:
        async with Library(kind, endpoint.url()) as sql:
            async with relaying(sql.db, mesh):
                await eventually(lambda: "the database is read-only" in caplog.text)
                assert await task_ids(mesh) == []
                endpoint.target = primary.port
                await drained(mesh)
            assert await task_ids(mesh) == [kind]
            await mesh.task(kind).cancel()

            endpoint.target, credit = replica.port, credit_on(sql)

            async def handler() -> None:
                await sql.call(credit, 1)

            booked = asyncio.create_task(in_a_task(sql, mesh, handler))
            await eventually(lambda: "in a read-only transaction" in caplog.text or booked.done())
            endpoint.target = primary.port
            await booked
            assert sql.ledger() == [("credit", 1)]


async def test_a_transaction_outlasts_a_large_pool_of_connections_to_a_replica(sql, pair, mesh, monkeypatch):
    monkeypatch.setattr(transactions, "READ_ONLY_DELAY_S", 0)
    with Endpoint(pair[1].port) as endpoint:
        engine = create_engine(endpoint.url().replace(":", "+psycopg:", 1), pool_size=15)
        with ExitStack() as stack:
            for _ in range(15):
                stack.enter_context(engine.connect())
        endpoint.target = pair[0].port
        assert await in_a_task(sql, mesh, Database(engine).transaction(lambda session: 42)) == 42
        engine.dispose()


@pytest.mark.parametrize("mode", ["ISOLATION LEVEL SERIALIZABLE", "READ WRITE"])
def test_a_replica_that_rejects_the_transaction_mode_counts_as_a_disconnection(pair, mode):
    with pytest.raises(psycopg.Error) as raised:
        query(pair[1].url(), f"SET TRANSACTION {mode}")
    assert is_disconnect(raised.value)


@pytest.mark.parametrize(
    "word",
    [b"DELETE FROM streammesh_outbox", *(pytest.param(word, marks=pytest.mark.slow) for word in (b"BEGIN", b"COMMIT"))],
)
@pytest.mark.parametrize("kind", EVERY)
async def test_the_relay_replaces_a_silent_connection_and_frees_its_lock(
    sql, proxied, endpoint, mesh, impatient, word, caplog, monkeypatch
):
    monkeypatch.setattr(relay, "FROZEN_S", 600)
    threads = relay_threads()
    async with relaying(proxied.db, mesh):
        endpoint.silence_after(word)
        await sql.send(task("one"))
        await eventually(lambda: "has not answered" in caplog.text and not sql.waiting())
    assert await task_ids(mesh) == ["one"]
    await eventually(lambda: relay_threads() <= threads)


@pytest.mark.parametrize("kind", ["psycopg", pytest.param("sqlalchemy-async", marks=pytest.mark.slow)])
async def test_a_silent_login_is_given_up(proxied, endpoint, impatient):
    endpoint.silence_after(b"database")
    async with aclosing(RelayConnection(proxied.db._driver)) as connection:
        with pytest.raises(UnusableConnection):
            async with connection.begin():
                pass


@pytest.mark.parametrize("kind", EVERY)
async def test_a_silent_connection_does_not_block_the_shutdown(proxied, endpoint, mesh, monkeypatch):
    monkeypatch.setattr(relay_connection, "QUIET_S", 600)
    monkeypatch.setattr(relay, "SHUTDOWN_S", 0)
    threads, tasks = relay_threads(), asyncio.all_tasks()
    async with relaying(proxied.db, mesh):
        endpoint.silence_after(b"BEGIN")
        await eventually(lambda: not endpoint._silencers)
    await eventually(lambda: relay_threads() <= threads and "_OnLoop" not in repr(asyncio.all_tasks() - tasks))


@pytest.mark.parametrize(("kind", "pooler"), [("sqlalchemy-async", False), ("psycopg", True)])
async def test_a_long_statement_is_not_taken_for_silence(sql, kind, pooler, postgres, monkeypatch):
    if pooler and not find_program("pgbouncer"):
        pytest.skip("needs PostgreSQL and PgBouncer")
    verdicts, ask = [], RelayConnection._server_is_working

    async def spy(*args):
        verdicts.append(await ask(*args))
        return verdicts[-1]

    monkeypatch.setattr(RelayConnection, "_server_is_working", spy)
    monkeypatch.setattr(relay_connection, "CONFIRM_S", 30)
    with ExitStack() as stack, psycopg.connect(sql.url) as migration:
        url = stack.enter_context(PgBouncer(postgres)).url(sql.url.rpartition("/")[2]) if pooler else sql.url
        migration.execute("LOCK TABLE orders")
        async with aclosing(RelayConnection(Library(kind, url).db._driver)) as connection, connection.begin() as tx:
            monkeypatch.setattr(relay_connection, "QUIET_S", 0.1)
            counted = asyncio.create_task(tx.query("SELECT count(*) FROM orders"))
            await eventually(lambda: verdicts.count(True) >= 2 or counted.done())
            migration.commit()
            assert (await counted).rows[0][0] == 0


@pytest.mark.parametrize("kind", ["sqlalchemy", "pool", "pool-async", "django-pool"])
async def test_the_relay_has_the_settings_of_a_pool_but_not_its_only_connection(sql, kind, mesh):
    sql.query("CREATE SCHEMA app; ALTER TABLE streammesh_outbox SET SCHEMA app")
    use_schema, options = "SET search_path TO app, public; COMMIT", {"min_size": 1, "max_size": 1}
    library = Library(kind, sql.url)
    if kind == "sqlalchemy":
        library.source = create_engine(sql.source.url, pool_size=1, max_overflow=0)
        event.listen(library.source, "connect", lambda connection, _: connection.execute(use_schema))
    elif kind == "django-pool":
        library.source.settings_dict["OPTIONS"] |= {"pool": options, "options": "-csearch_path=app,public"}
    else:
        library.source = (AsyncConnectionPool if library.is_async else ConnectionPool)(
            sql.url, open=False, configure=lambda connection: connection.execute(use_schema), **options
        )
    library.db = Database(library.source)

    async def wait_for_the_relay(tx):
        with psycopg.connect(sql.url) as other:
            task("one")(library.db.outbox(other))
        waits = "WHILE EXISTS (SELECT FROM app.streammesh_outbox) LOOP PERFORM pg_sleep(0.01); END LOOP"
        await library.execute(tx, f"DO $$ BEGIN {waits}; END $$")

    async with library, relaying(library.db, mesh):
        await library.call(library.transaction(wait_for_the_relay))
    assert await task_ids(mesh) == ["one"]


async def test_a_borrowed_connection_returns_to_its_pool_intact(sql, monkeypatch):
    monkeypatch.setattr("streammesh.sql_drivers.dedicated_connection.CLOSE_S", 30)
    with ConnectionPool(sql.url, min_size=1, close_returns=True) as pool:
        db = Database(create_engine("postgresql+psycopg://", poolclass=NullPool, creator=pool.getconn))
        async with aclosing(RelayConnection(db._driver)) as connection, connection.begin() as tx:
            process = (await tx.query("SELECT pg_backend_pid()")).rows[0][0]
        with pool.connection() as returned:
            assert returned.execute("SELECT pg_backend_pid()").fetchone() == (process,)


@pytest.mark.parametrize("kind", ["sqlalchemy-sqlite", "sqlalchemy-async-sqlite"])
async def test_only_the_relay_suppresses_instrumentation(sql, mesh):
    suppressed = set()

    @event.listens_for(getattr(sql.source, "sync_engine", sql.source), "before_cursor_execute")
    def instrumentation(*_):
        suppressed.add(context.get_value("suppress_instrumentation"))

    async with relaying(sql.db, mesh):
        await drained(mesh)
        assert suppressed == {True}
        await sql.send(task("one"))
        assert suppressed == {True, None}
