"""The migrations in the guides create the same tables as `create_tables`, and their other examples work."""

import asyncio
import runpy
import subprocess
import sys
from types import SimpleNamespace

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData

from streammesh import Run
from streammesh.testing import run_until_idle
from tests.docs.test_pages import ROOT, Page, save
from tests.sql.relays import reaches, recover, relaying, start
from tests.sql.time_travel import snapshot
from tests.support.eventually import eventually

SCHEMA = """
SELECT concat_ws(' ', table_name, column_name, data_type, is_nullable, column_default) FROM information_schema.columns
WHERE table_name LIKE 'streammesh%' UNION SELECT indexdef FROM pg_indexes WHERE tablename LIKE 'streammesh%' ORDER BY 1
"""
FLASK_SESSION = """
import points, signup
from streammesh.testing import sync_working

id = points.app.test_client().post("/accounts/7").text
with sync_working(signup.mesh, points.agent), points.app.app_context():
    while points.db.outbox(points.orm.session).pending(id):
        pass
    signup.mesh.task(id).result(timeout=30)
    print(points.Account.query.one().points)
"""


@pytest.fixture
def example(tmp_path):
    for guide in ("sql.md", "django.md"):
        save(Page(ROOT / "docs/howto" / guide).blocks, tmp_path)
    return lambda file, name: runpy.run_path(str(tmp_path / file))[name]


def drop_tables(sql):
    schema = sql.query(SCHEMA)
    sql.query("DROP TABLE streammesh_outbox, streammesh_sent, streammesh_done, orders, ledger")
    return schema


def test_the_flask_view_commits_a_task_that_writes_without_a_warning(tmp_path, monkeypatch):
    save(Page(ROOT / "docs/howto/flask.md").blocks, tmp_path)
    monkeypatch.setenv("STREAMMESH_REDIS_URL", "memory://flask")
    done = subprocess.run(
        [sys.executable, "-c", FLASK_SESSION], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.stdout, "another session" in done.stderr) == ("100\n", False), done.stderr


async def test_alembic_creates_the_tables_and_autogenerate_keeps_them(sql, example):
    expected = drop_tables(sql)
    with sql.source.begin() as connection:
        with Operations.context(MigrationContext.configure(connection)):
            example("add_streammesh_tables.py", "upgrade")()
        filtered = {"include_name": example("alembic_filter.py", "include_name")}
        assert compare_metadata(MigrationContext.configure(connection), MetaData())
        assert not compare_metadata(MigrationContext.configure(connection, opts=filtered), MetaData())
    assert sql.query(SCHEMA) == expected


@pytest.mark.parametrize("kind", ["django"])
async def test_the_django_migration_creates_the_tables(sql, example):
    from django.db import connections, migrations
    from django.db.migrations.state import ProjectState

    expected, migration = drop_tables(sql), migrations.Migration("tables", "shop")
    migration.operations = example("streammesh_tables.py", "operations")

    def migrate():
        with connections[sql.source.alias].schema_editor() as editor:
            migration.apply(ProjectState(), editor)

    await sql.call(migrate)
    assert sql.query(SCHEMA) == expected


async def test_the_restore_guide_runs_only_the_work_that_the_operator_keeps(sql, mesh, tmp_path, monkeypatch):
    agent, shipped = sql.agent(), []

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        await run.step(lambda: shipped.append(run.id))

    restore = await snapshot(mesh)
    await sql.send(*map(start, ("refunded", "cancelled", "open")))
    async with relaying(sql.db, mesh):
        await eventually(lambda: not sql.waiting())
    await restore()
    save(Page(ROOT / "docs/operations/restore.md").blocks, tmp_path)
    monkeypatch.setitem(sys.modules, "books", SimpleNamespace(db=sql.db))
    monkeypatch.setenv("STREAMMESH_REDIS_URL", mesh.url)
    monkeypatch.setenv("STREAMMESH_NAMESPACE", mesh.namespace)
    async with asyncio.TaskGroup() as group:
        relay = group.create_task(runpy.run_path(str(tmp_path / "relay_only.py"))["main"]())
        await reaches(mesh, "lost", 3)
        await recover(mesh, "--dismiss", "--id", "refunded", "--yes")
        await recover(mesh, "--resend", "--yes")
        await eventually(lambda: not sql.waiting())
        await mesh.run("cancelled").terminate()
        relay.cancel()
    await run_until_idle(mesh, agent)
    assert shipped == ["open"]
