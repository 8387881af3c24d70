"""The database storage creates and guards its tables, and reports a wrong setup with its cause."""

import asyncio
import subprocess
import sys
import traceback
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.errors import ConfigError, InvalidPayload, StorageUnavailable
from streammesh.sql_storage import connections
from streammesh.sql_storage.schema import CHUNK_BYTES
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli
from tests.sql_storage.conftest import on_both, on_postgres, query
from tests.support.closed_port import CLOSED
from tests.support.driven_archive import Archive, archived, make_agent, waiting
from tests.support.eventually import eventually

pytestmark = pytest.mark.full
SECRET = "hunter2"


@on_both
async def test_the_tables_are_those_of_format_1(url, storage_url, monkeypatch):
    """Users' databases have these tables, so a change needs a higher format and a migration."""
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", storage_url)
    printed = (await asyncio.to_thread(Cli(url, "mesh").ok, "storage", "create-tables", "--print")).out
    assert printed == Path(__file__).with_name(f"format_1_{storage_url.partition(':')[0]}.sql").read_text()
    for statement in printed.splitlines():
        query(storage_url, statement)
    storage = open_storage(storage_url, "shop")
    assert not await storage.create_tables()
    await storage.put("a", b"kept")
    assert await storage.get("a") == b"kept"


@on_both
async def test_several_processes_may_create_the_tables_and_none_touches_a_later_format(storage_url, sql):
    storages = [open_storage(storage_url, "shop") for _ in range(4)]
    assert sorted(await asyncio.gather(*(storage.create_tables() for storage in storages))) == [False] * 3 + [True]
    sql(f"UPDATE {'streammesh_storage.' * storages[0].schema.postgres}streammesh_format SET version = 2")
    later = open_storage(storage_url, "shop")
    for call in (later.get("a"), later.put("a", b""), later.delete("a")):
        with pytest.raises(StorageUnavailable, match="format 2, not 1; upgrade streammesh"):
            await call


async def test_the_owner_creates_the_tables_for_a_role_that_may_not(url, postgres_url, monkeypatch):
    role = f"agent_{postgres_url[-8:]}"
    query(postgres_url, f"CREATE ROLE {role} LOGIN")
    limited = open_storage(postgres_url.replace("app@", f"{role}@"), "shop")
    with pytest.raises(StorageUnavailable, match=r"permission denied.*storage create-tables"):
        await limited.put("a", b"")
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", postgres_url)
    assert (await asyncio.to_thread(Cli(url, "mesh").ok, "storage", "create-tables", "--json")).json["created"]
    assert query(postgres_url, "SELECT * FROM streammesh_runs") == []


@on_postgres
async def test_alembic_does_not_see_the_tables_and_a_migration_cannot_drop_the_runs(storage_url, sql):
    await open_storage(storage_url, "shop").create_tables()
    engine = sqlalchemy.create_engine(storage_url.replace("postgresql", "postgresql+psycopg"))
    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), sqlalchemy.MetaData()) == []
    engine.dispose()
    with pytest.raises(psycopg.errors.DependentObjectsStillExist):
        sql("DROP TABLE streammesh_storage.streammesh_objects")


@on_postgres
async def test_tables_that_have_vanished_are_unavailable_until_the_storage_is_adopted(archive, sql):
    sql("DROP SCHEMA streammesh_storage CASCADE")
    for _ in range(2):
        with pytest.raises(StorageUnavailable):
            await archive.mesh.run("unknown").history()
        with pytest.raises(StorageUnavailable):
            await archive.storage.put("values/a", b"")
    assert sql("SELECT 1 FROM pg_namespace WHERE nspname = 'streammesh_storage'") == []
    await archive.storage.ownership.adopt()
    assert sql("SELECT * FROM streammesh_runs") == []


@on_both
async def test_an_upload_that_has_lost_a_chunk_is_not_published(storage_url, sql):
    storage = open_storage(storage_url, "shop")
    tables = "streammesh_storage." * storage.schema.postgres

    async def pieces():
        yield bytes(2 * CHUNK_BYTES + 1)
        sql(f"DELETE FROM {tables}streammesh_chunks WHERE number = 1")
        yield bytes(CHUNK_BYTES)

    with pytest.raises(StorageUnavailable, match="lost during the upload"):
        await storage.put("a", pieces())
    assert sql(f"SELECT count(*) FROM {tables}streammesh_objects") == [(0,)]


@on_both
async def test_an_erasure_removes_the_upload_of_a_crashed_writer(storage_url, sql):
    storage, stalled = open_storage(storage_url, "shop"), asyncio.Event()
    tables = "streammesh_storage." * storage.schema.postgres

    async def pieces():
        yield bytes(2 * CHUNK_BYTES)
        stalled.set()
        await asyncio.Event().wait()

    writing = asyncio.create_task(storage.put("runs/a", pieces()))
    await stalled.wait()
    writing.cancel()
    assert (await storage.get("runs/a"), [found async for found in storage.list("runs")]) == (None, [])
    sql(f"UPDATE {tables}streammesh_objects SET written_at = written_at - 10")
    await storage.remove_remains([])
    assert sql(f"SELECT count(*) FROM {tables}streammesh_chunks") == [(0,)]


@pytest.mark.parametrize(("encoding", "kept"), [("SQL_ASCII", 0), ("LATIN1", 1)])
async def test_text_that_the_database_rejects_holds_back_only_its_run(mesh, postgres, closing_storages, encoding, kept):
    query(postgres.url(), f"CREATE DATABASE {encoding}_{mesh.namespace[2:]} ENCODING '{encoding}' TEMPLATE template0")
    archive = Archive(mesh, open_storage(postgres.url(f"{encoding.lower()}_{mesh.namespace[2:]}"), mesh.namespace))
    await archive.archiver.turn_on()
    for n, text in enumerate(["a", "😀", "é"]):
        await mesh.start("echo", value=text, id=f"run-{n}")
    await run_until_idle(mesh, make_agent())
    if kept:
        with pytest.raises(InvalidPayload, match="rejects this data"):
            await archive.archiver.archive(0)
    else:
        await archive.archiver.archive(0)
    assert (await waiting(mesh), len(await archived(archive.storage))) == (kept, 3 - kept)


@on_postgres
async def test_a_client_has_few_connections_and_closes_those_that_are_idle(storage_url, sql, monkeypatch):
    def connected():
        return sql("SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database() AND client_port > 0")

    monkeypatch.setattr(connections, "IDLE_CONNECTION_S", 600)
    storage = open_storage(storage_url, "shop")
    await storage.create_tables()
    await asyncio.gather(*(storage.put(f"values/{n}", b"x") for n in range(30)))
    await eventually(lambda: connected() == [(3,)])
    sql(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid <> pg_backend_pid()"
    )
    monkeypatch.setattr(connections, "IDLE_CONNECTION_S", 0.01)
    assert await storage.get("values/1") == b"x"
    await eventually(lambda: connected() == [(0,)])


@pytest.mark.parametrize("driver", ["", "+psycopg", "+asyncpg"])
async def test_an_unreachable_database_is_unavailable_and_its_password_stays_secret(driver, closing_storages):
    storage = open_storage(f"postgresql{driver}://app:{SECRET}@{CLOSED}/shop?password={SECRET}", "shop")
    with pytest.raises(StorageUnavailable, match=f"postgresql://{CLOSED}/shop is unavailable") as caught:
        await storage.get("a")
    assert SECRET not in "".join(traceback.format_exception(caught.value)) + repr(storage)


@pytest.mark.parametrize(
    "storage",
    [
        f"postgresql://app:a/{SECRET}@{CLOSED}/shop",
        f"postgresql://app:a#{SECRET}@{CLOSED}/shop",
        f"postgresql://app:a?{SECRET}@{CLOSED}/shop",
        f"postgresql://app:{SECRET}@{CLOSED}/shop?unknown=1",
        f'postgresql://app:{SECRET}@{CLOSED}/shop?schema=a"b',
        f"postgresql+unknown://app:{SECRET}@{CLOSED}/shop",
        "sqlite:///relative.db",
        "sqlite://",
    ],
    ids=range(8),
)
def test_a_malformed_url_is_rejected_without_its_password(storage):
    with pytest.raises(ConfigError, match="the storage URL must") as caught:
        Mesh.connect(f"redis://{CLOSED}", storage=storage)
    assert SECRET not in "".join(traceback.format_exception(caught.value, limit=0))


def test_only_a_database_url_loads_a_database_library(directory_url):
    program = f"""
import sys
from streammesh import Agent, Mesh
loaded = lambda: [n for n in ("psycopg", "sqlalchemy", "sqlite3", "streammesh.sql_drivers") if n in sys.modules]
Mesh.connect("redis://{CLOSED}", storage="{directory_url}")
print(loaded())
Mesh.connect("redis://{CLOSED}", storage="postgresql+psycopg://{CLOSED}/shop")
print(loaded())
sys.modules["sqlalchemy"] = None
try:
    Mesh.connect("redis://{CLOSED}", storage="sqlite:////history.db")
except Exception as error:
    print(error)
"""
    assert subprocess.check_output([sys.executable, "-I", "-c", program], text=True, timeout=60).splitlines() == [
        "[]",
        "['psycopg', 'streammesh.sql_drivers']",
        "this storage URL needs a database library: pip install 'sqlalchemy'",
    ]
