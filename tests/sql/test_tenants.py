"""A tenant's ``search_path`` does not move streammesh's tables."""

import psycopg
import pytest
from sqlalchemy import event

from streammesh.sql import Database
from streammesh.wire.work_key import in_handler
from tests.sql.libraries import Library, resolved
from tests.sql.test_transactions import in_a_task

KINDS = ("sqlalchemy", "sqlalchemy-async", "pool-async", "django")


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


async def test_a_connection_with_an_outbox_works_while_the_source_is_unavailable(sql):
    add_tenant(sql, copies=True)
    with psycopg.connect(sql.url) as connection:
        Database(f"{sql.url}_missing").outbox(connection).enqueue("ping")
    assert sql.waiting() == 1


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
