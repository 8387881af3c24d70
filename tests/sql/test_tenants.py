"""A tenant's ``search_path`` does not move streammesh's tables."""

import re
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import event

from streammesh.errors import ConfigError
from streammesh.sql import Database, other_outboxes, relay
from streammesh.wire.work_key import in_handler
from tests.sql.libraries import POOLS, POSTGRES, SQLITE, Library, resolved
from tests.sql.relays import drained, relaying, task, task_ids
from tests.sql.test_lost_writes import findings
from tests.sql.test_transactions import in_a_task
from tests.support.eventually import eventually

KINDS = ("sqlalchemy", "sqlalchemy-async", "pool-async", "django")
ODD_NAME = 'Ü "a" :id 5%s \\ it\'s'


@pytest.fixture
def watchful(monkeypatch):
    monkeypatch.setattr(relay, "OTHER_OUTBOXES_S", 0.05)
    monkeypatch.setattr(relay, "REPORT_S", 1)


def quoted(name):
    return psycopg.sql.Identifier(name).as_string()


def counts(sql, schema):
    """Return the numbers of waiting rows, kept rows and markers."""
    columns = {"outbox": "message", "sent": "message", "done": "result"}
    selects = (f"(SELECT count({column}) FROM {quoted(schema)}.streammesh_{name})" for name, column in columns.items())
    return sql.query(f"SELECT {', '.join(selects)}")[0]


def strand(sql, schema, id, *, age=120):
    with psycopg.connect(sql.url) as connection:
        task(id)(Database(sql.url, schema=schema).outbox(connection))
    sql.query(f"UPDATE {quoted(schema)}.streammesh_outbox SET created_at = created_at - {age}")


async def finding(mesh, words):
    async def find():
        return next((one for one in await findings(mesh) if words in one.text), None)

    return await eventually(find)


def add_tenant(sql, *, copies):
    sql.query("CREATE SCHEMA acme")
    if copies:
        (db := Database(f"{sql.url}?options=-csearch_path%3Dacme")).create_tables()
        return db
    return None


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("copies", [False, True])
async def test_rows_go_to_the_relay_unless_the_tenant_has_its_own_outbox(sql, mesh, copies, caplog):
    add_tenant(sql, copies=copies)

    async def invoice(tx) -> int:
        await sql.execute(tx, "SET LOCAL search_path TO acme")
        outbox = sql.db.outbox(tx)
        assert await resolved(outbox.pending(await resolved(outbox.enqueue("ping"))))
        return 42

    # A web process has the tenant's path before its first use of the outbox.
    await sql.commit(invoice)
    assert await in_a_task(sql, mesh, sql.transaction(invoice)) == 42
    assert sql.query("SELECT count(result) FROM streammesh_done") == [(1,)]
    assert sql.query(f"SELECT count(*) FROM {'acme' if copies else 'public'}.streammesh_outbox") == [(2,)]
    assert caplog.text.count("in schema 'acme'") == copies


@pytest.mark.parametrize(("copies", "schema"), [(True, "acme"), (False, "public")])
async def test_a_marker_is_in_the_table_that_release_0_4_would_find(sql, mesh, copies, schema):
    add_tenant(sql, copies=copies)

    @event.listens_for(sql.source, "checkout")
    def use_tenant(connection, *_):
        if in_handler():
            connection.execute("SET search_path TO acme; COMMIT")

    await in_a_task(sql, mesh, sql.db.transaction(lambda session: 42))
    assert sql.query(f"SELECT count(result) FROM {schema}.streammesh_done") == [(1,)]


async def test_each_call_uses_the_outbox_of_its_connection_as_in_release_0_4(sql, caplog):
    add_tenant(sql, copies=True)
    with psycopg.connect(sql.url) as connection:
        outbox = sql.db.outbox(connection)
        outbox.enqueue("ping")
        assert "search_path" not in caplog.text
        connection.execute("SET LOCAL search_path TO acme")
        outbox.enqueue("ping")
    assert (sql.waiting(), sql.query("SELECT count(*) FROM acme.streammesh_outbox")) == (1, [(1,)])


async def test_the_schema_of_an_earlier_call_need_not_exist(sql):
    """A second database may have its tables in another schema."""
    await sql.send(lambda outbox: outbox.enqueue("ping"))
    sql.query("ALTER SCHEMA public RENAME TO billing")
    with psycopg.connect(sql.url, options="-csearch_path=billing") as connection:
        sql.db.outbox(connection).enqueue("ping")
    assert sql.query("SELECT count(*) FROM billing.streammesh_outbox") == [(2,)]


async def test_a_connection_with_an_outbox_works_while_the_source_is_unavailable(sql, caplog):
    add_tenant(sql, copies=True)
    with psycopg.connect(sql.url) as connection:
        Database(f"{sql.url}_missing").outbox(connection).enqueue("ping")
    assert (sql.waiting(), "search_path" in caplog.text) == (1, False)


async def test_the_tables_of_another_application_are_not_used(sql):
    add_tenant(sql, copies=True)
    sql.query("DROP TABLE streammesh_outbox")
    with pytest.raises(Exception, match="create_tables"):
        await sql.send(lambda outbox: outbox.enqueue("ping"))


@pytest.mark.parametrize("kind", ["sqlalchemy", "psycopg"])
async def test_a_schema_may_have_any_name(sql, kind):
    name = '"Ü ""a"" :id 5%s \\"'
    sql.query(f"ALTER SCHEMA public RENAME TO {name}")
    sql.query(f"ALTER DATABASE {sql.url.rpartition('/')[2]} SET search_path TO {name}")
    async with Library(kind, sql.url) as renamed:
        await renamed.send(lambda outbox: outbox.enqueue("ping"))
    assert sql.waiting() == 1


# -- a fixed schema


@pytest.mark.parametrize("kind", POSTGRES + POOLS)
async def test_no_search_path_moves_the_tables_of_a_fixed_schema(sql, mesh, caplog):
    """New connections find the tables in public, and the tenant finds its own."""
    add_tenant(sql, copies=True)
    sql.query(f"CREATE SCHEMA {quoted(ODD_NAME)}")
    sql.db = Database(sql.source, schema=ODD_NAME)
    await sql.call(sql.db.create_tables)

    async def invoice(tx) -> str:
        await sql.execute(tx, "SET LOCAL search_path TO acme")
        outbox = sql.db.outbox(tx)
        id = await resolved(outbox.enqueue("work"))
        assert await resolved(outbox.pending(id))
        return id

    ids = [await sql.commit(invoice), await in_a_task(sql, mesh, sql.transaction(invoice))]
    async with relaying(sql.db, mesh):
        await drained(mesh)
    assert set(ids) <= set(await task_ids(mesh))
    assert [counts(sql, schema) for schema in (ODD_NAME, "public", "acme")] == [(0, 2, 1), (0, 0, 0), (0, 0, 0)]
    assert "schema" not in caplog.text


async def test_a_fixed_schema_without_tables_does_not_borrow_others(sql, mesh):
    await sql.send(task("foreign"))
    sql.db = Database(sql.source, schema="acme")
    with pytest.raises(Exception, match='schema "acme" does not exist'):
        sql.db.create_tables()
    sql.query("CREATE SCHEMA acme")
    with pytest.raises(Exception, match="create_tables"):
        await sql.send(task("own"))
    async with relaying(sql.db, mesh):
        assert "create_tables" in (await finding(mesh, "no relay is working")).text
    assert (sql.waiting(), await task_ids(mesh)) == (1, [])


async def test_the_sql_that_doctor_prints_reaches_a_fixed_schema(sql, mesh, watchful):
    sql.query(f"DROP TABLE streammesh_sent; ALTER SCHEMA public RENAME TO {quoted(ODD_NAME)}; CREATE SCHEMA public")
    async with relaying(Database(sql.source, schema=ODD_NAME), mesh):
        sql.query((await finding(mesh, "sent rows are not kept")).cure.partition("or run: ")[2])
        await finding(mesh, "a relay is running")


@pytest.mark.parametrize("kind", SQLITE)
async def test_sqlite_ignores_the_schema(sql, mesh):
    sql.db = Database(sql.source, schema="billing")
    await sql.call(sql.db.create_tables)
    await sql.send(task("one"))
    async with relaying(sql.db, mesh):
        await drained(mesh)
    assert await task_ids(mesh) == ["one"]


def test_the_outboxes_of_two_schemas_have_different_names():
    names = [repr(Database("postgresql:///shop", schema=schema)) for schema in (None, "public", "acme")]
    assert names == ["Database('shop')", "Database('shop')", "Database('shop.acme')"]


@pytest.mark.parametrize("schema", ["", "a\0", "ü" * 32, "\ud800", 5, ["public"]], ids=ascii)
def test_an_invalid_schema_is_rejected(schema):
    with pytest.raises(ConfigError, match="invalid schema"):
        Database("postgresql:///shop", schema=schema)


# -- rows that wait in a copy


@pytest.mark.parametrize("kind", ["sqlalchemy", "sqlalchemy-async", "django"])
@pytest.mark.parametrize(("schema", "verdict"), [(None, "fault"), ("public", "note")])
async def test_doctor_reports_rows_in_a_copy_until_they_are_moved(sql, mesh, watchful, caplog, schema, verdict):
    add_tenant(sql, copies=True)
    strand(sql, "acme", "one")
    sql.query("INSERT INTO acme.streammesh_done VALUES ('marker', '{}', 9999999999)")
    async with relaying(Database(sql.source, schema=schema), mesh):
        found = await finding(mesh, "other schemas")
        assert (found.verdict, found.text.rpartition(": ")[2]) == (verdict, "'acme'")
        page = (Path(__file__).parents[2] / "docs/reference/sql.md").read_text()
        sql.query(re.search("```sql\n(.*?)```", page, re.DOTALL)[1])
        await finding(mesh, "a relay is running")
        await drained(mesh)
    assert (await task_ids(mesh), counts(sql, "public")) == (["one"], (0, 1, 1))
    assert caplog.text.count("rows wait in the outboxes of other schemas") == 1


async def test_only_copies_with_an_old_deliverable_row_are_reported(sql, mesh, monkeypatch):
    monkeypatch.setattr(other_outboxes, "TABLES_PER_TRANSACTION", 2)
    for schema in ("busy", "a", "empty", "b", "undeliverable", ODD_NAME, "c"):
        sql.query(f"CREATE SCHEMA {quoted(schema)}")
        Database(sql.url, schema=schema).create_tables()
        if schema != "empty":
            strand(sql, schema, "one", age=-3600 if schema == "busy" else 120)
    sql.query("UPDATE undeliverable.streammesh_outbox SET error = 'the cause'")
    async with relaying(sql.db, mesh):
        assert (await finding(mesh, "other schemas")).text.endswith(": 'a', 'b', 'c' and 1 more")


async def test_a_locked_copy_neither_blocks_the_relay_nor_counts_as_empty(sql, mesh, watchful, caplog):
    add_tenant(sql, copies=True)
    strand(sql, "acme", "stranded")
    async with relaying(sql.db, mesh):
        await finding(mesh, "other schemas")
        with psycopg.connect(sql.url) as migration:
            migration.execute("LOCK TABLE acme.streammesh_outbox")
            await eventually(lambda: "cannot check the outboxes of other schemas" in caplog.text)
            await mesh.store.command("DEL", mesh.keys.outboxes)
            await sql.send(task("one"))
            await eventually(lambda: task_ids(mesh))
            await finding(mesh, "other schemas")
