"""The migrations in the guides create the same tables as `create_tables`, and the Flask example works."""

import runpy
import subprocess
import sys

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData

from tests.docs.test_pages import ROOT, Page, save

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
    save(Page(ROOT / "docs/howto/web-application.md").blocks, tmp_path)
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
