"""A transaction function's writes share the marker's connection, or the agent warns."""

import itertools
from contextlib import nullcontext, suppress

import psycopg
import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from psycopg.sql import SQL, Identifier
from sqlalchemy import create_engine, select
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from streammesh.errors import TaskError
from streammesh.sql import Database
from streammesh.sql_drivers.outside_writes import is_write
from tests.sql.libraries import Library, resolved
from tests.sql.test_transactions import Order, credit_on, in_a_task

WARNING = "writes through another session or connection"


def routed(sql, engine):
    """Return a `Database` whose session class sends everything to ``engine``."""

    class Routing(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return getattr(engine, "sync_engine", engine)

    if sql.is_async:
        return Database(async_sessionmaker(sql.source, sync_session_class=Routing))
    return Database(sessionmaker(sql.source, class_=Routing))


@pytest.mark.parametrize("kind", ["sqlalchemy", "sqlalchemy-async"])
async def test_a_routing_session_uses_the_transaction_and_keeps_its_schema(sql, caplog):
    sql.query("CREATE SCHEMA acme; CREATE TABLE acme.orders (id INTEGER)")
    sql.db = routed(sql, sql.source.execution_options(schema_translate_map={None: "acme"}))

    @sql.transaction
    async def place(session, id: int) -> None:
        session.add(Order(id=id))
        await resolved(session.commit())
        assert await resolved(session.scalar(select(Order.id))) == id
        if id == 1:
            session.add(Order(id=3))
            raise LookupError

    for id in (1, 2):
        with suppress(LookupError):
            await sql.call(place, id)
    assert sql.query("SELECT id FROM acme.orders") == [(2,)]
    assert WARNING not in caplog.text


async def test_a_route_to_another_engine_is_kept_even_if_it_has_the_same_url(sql, caplog):
    sql.query("CREATE SCHEMA acme; CREATE TABLE acme.orders AS SELECT 7 AS id")
    tenant = create_engine(sql.source.url, connect_args={"options": "-csearch_path=acme"})
    routed(sql, tenant).transaction(lambda session: session.add(Order(id=session.scalar(select(Order.id)) + 1)))()
    tenant.dispose()
    assert sql.query("SELECT id FROM acme.orders ORDER BY id") == [(7,), (8,)]
    assert WARNING in caplog.text


async def test_routing_keeps_a_schema_that_the_function_has_chosen(sql):
    sql.query("CREATE SCHEMA acme; CREATE TABLE acme.orders (id INTEGER)")

    @routed(sql, sql.source).transaction
    def place(session) -> None:
        session.connection(execution_options={"schema_translate_map": {None: "acme"}})
        session.add(Order(id=1))

    place()
    assert sql.query("SELECT id FROM acme.orders") == [(1,)]


@pytest.mark.parametrize("kind", ["sqlalchemy", "sqlalchemy-async", "django"])
async def test_a_write_on_another_connection_works_and_warns_once(sql, kind, caplog):
    async with Library(kind, sql.url) as other:

        @sql.transaction
        async def audit(tx, statement: str) -> None:
            await sql.execute(tx, "DELETE FROM orders")
            commit = other._commit_async if sql.is_async else other._commit_blocking
            await resolved(commit(lambda side: other.execute(side, statement)))
            other._close_thread_connection()

        await sql.call(audit, "SELECT * FROM ledger FOR UPDATE")
        assert WARNING not in caplog.text
        for _ in range(2):
            await sql.call(audit, "INSERT INTO ledger VALUES ('audit', 1)")
    assert (caplog.text.count(WARNING), len(sql.ledger())) == (1, 2)


async def copy_into_ledger(cursor):
    statement = "COPY ledger (kind, id) FROM STDIN"
    if isinstance(cursor, psycopg.AsyncCursor):
        async with cursor.copy(statement) as copy:
            await copy.write_row(("audit", 1))
    else:
        with cursor.copy(statement) as copy:
            copy.write_row(("audit", 1))


INSERT = "INSERT INTO {} VALUES ('audit', 1)"
POOL_WRITES = {
    "text": lambda cursor: cursor.connection.execute(INSERT.format("ledger")),
    "bytes": lambda cursor: cursor.execute(query=INSERT.format("ledger").encode()),
    "composed": lambda cursor: cursor.execute(SQL(INSERT).format(Identifier("ledger"))),
    "many": lambda cursor: cursor.executemany("INSERT INTO ledger VALUES (%s, %s)", [("audit", 1)]),
    "copy": copy_into_ledger,
}


@pytest.mark.parametrize("kind", ["pool", "pool-async"])
@pytest.mark.parametrize("write", POOL_WRITES.values(), ids=POOL_WRITES)
async def test_a_write_on_a_second_connection_of_a_psycopg_pool_works_and_warns_once(sql, write, caplog):
    cursor_class = psycopg.AsyncClientCursor if sql.is_async else psycopg.ClientCursor

    async def on_second_connection(use):
        async def body(side):
            cursor = side.cursor()
            assert isinstance(cursor, cursor_class)
            await resolved(use(cursor))

        await resolved((sql._commit_async if sql.is_async else sql._commit_blocking)(body))

    @sql.transaction
    async def audit(tx, use) -> None:
        await sql.execute(tx, "DELETE FROM orders")
        await on_second_connection(use)

    sql.source.kwargs["cursor_factory"] = cursor_class
    await resolved(sql.source.drain())
    # The pool's connections take turns, so each becomes the second one and then the function's own.
    for _ in range(4):
        await sql.call(audit, lambda cursor: cursor.execute("SELECT * FROM ledger FOR UPDATE"))
    await sql.commit(lambda tx: sql.execute(tx, "DELETE FROM orders"))
    assert WARNING not in caplog.text
    for _ in range(2):
        await sql.call(audit, write)
    assert (caplog.text.count(WARNING), len(sql.ledger())) == (1, 2)


@pytest.mark.parametrize("kind", ["psycopg"])
async def test_the_outbox_of_another_psycopg_connection_warns(sql, caplog):
    sql.db.transaction(lambda own: sql.db.outbox(own).enqueue("ping"))()
    assert WARNING not in caplog.text
    with psycopg.connect(sql.url) as other:
        sql.db.transaction(lambda own: sql.db.outbox(other).enqueue("ping"))()
    assert WARNING in caplog.text


async def test_a_transaction_of_another_database_object_does_not_warn(sql, mesh, caplog):
    credit = credit_on(sql)
    await in_a_task(sql, mesh, Database(sql.source).transaction(lambda session: bool(credit(1))))
    assert WARNING not in caplog.text


@pytest.mark.parametrize("kind", ["sqlalchemy-sqlite"])
@pytest.mark.parametrize(
    ("action", "inner_context"), [*itertools.product(["read", "change", "add"], [False, True]), ("delete", False)]
)
async def test_a_change_that_is_left_in_the_flask_session_warns(sql, action, inner_context, caplog):
    sql.query("INSERT INTO orders VALUES (1)")
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = sql.source.url
    orm = SQLAlchemy(app)

    def work(session) -> None:
        if action == "add":
            orm.session.add(Order(id=2))
        elif action == "delete":
            orm.session.delete(orm.session.get(Order, 1))
        else:
            orm.session.get(Order, 1).id = 2 if action == "change" else 1

    def work_in_context(session) -> None:
        with app.app_context():
            work(session)

    with app.app_context():
        Database(engine := orm.engine).transaction(work_in_context if inner_context else work)()
    engine.dispose()
    assert ("not Model.query" in caplog.text) == (action != "read")


@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("ending", ["add", "flush", "commit", "rollback"])
async def test_a_task_fails_whole_instead_of_losing_the_changes_of_another_session(sql, mesh, ending, closes):
    with Session(sql.source) as other:

        @sql.db.transaction
        def place(session) -> None:
            session.add(Order(id=1))
            other.add(Order(id=2))
            if ending != "add":
                other.flush()
                getattr(other, ending)()
            if closes:
                other.close()

        is_lost = ending in ("add", "flush")
        with pytest.raises(TaskError, match="left changes in another session") if is_lost else nullcontext():
            await in_a_task(sql, mesh, place)
    expected = {"commit": [(1,), (2,)], "rollback": [(1,)]}.get(ending, [])
    assert sql.query("SELECT id FROM orders ORDER BY id") == expected


def test_writes_are_told_from_reads():
    writes = "INSERT INTO t VALUES (1)", 'update "t" set a = 1', "DELETE\nFROM t", "TRUNCATE t", "MERGE INTO t USING u"
    reads = "SELECT 1 FOR UPDATE", "SELECT (replace(a, b, c))", "SELECT ';DELETE FROM t'", "SELECT (update_at) FROM t"
    writes += ("COPY t (a, b) FROM STDIN",)
    reads += ("COPY (SELECT a FROM t) TO STDOUT",)
    places = (
        "{}",
        "/* it's */ {}",
        "-- ;TRUNCATE t\n{}",
        "SELECT 1; {}",
        "WITH x AS ({}) TABLE x",
        "WITH x AS (TABLE t) {}",
    )
    for statement, place in itertools.product(writes + reads, places):
        assert is_write(place.format(statement)) == (statement in writes), (place, statement)
