"""`Database` rejects a wrong setup immediately, with the fix and without credentials."""

import subprocess
import sys
import traceback

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from streammesh import Agent
from streammesh.errors import ConfigError
from streammesh.sql import Database

ENGINE = create_engine("sqlite://")


@pytest.mark.parametrize("source", [None, Session(ENGINE), sessionmaker(), "sqlite:///shop.db"])
def test_an_unusable_source_is_rejected(source):
    with pytest.raises(ConfigError, match="engine"):
        Database(source)


def test_another_database_is_rejected_by_name():
    engine = create_engine("sqlite://")
    engine.dialect.name = "mysql"
    with pytest.raises(ConfigError, match="does not support mysql"):
        Database(engine)


@pytest.mark.parametrize("password", ["hunter2%", "x@hunter2", "x/hunter2", "x/?hunter2", "hunter2%ff"])
def test_a_malformed_password_is_not_shown(password):
    with pytest.raises(ConfigError) as raised:
        Database(f"postgresql://app:{password}@127.0.0.1/shop")
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("tx", [None, ENGINE, sessionmaker(ENGINE)], ids=["nothing", "engine", "sessionmaker"])
def test_the_outbox_needs_a_session_or_connection(tx):
    with pytest.raises(ConfigError, match=r"db\.outbox\(session\)"):
        Database(ENGINE).outbox(tx)


def test_a_function_that_the_source_cannot_run_is_rejected():
    async def coroutine(session): ...

    def generator(session):
        yield

    blocking, asynchronous = Database(ENGINE), Database(create_async_engine("sqlite+aiosqlite://"))
    for db, function, fix in [
        (blocking, coroutine, "use def"),
        (asynchronous, lambda session: None, "use async def"),
        (blocking, generator, "return a list"),
        (blocking, lambda: None, "first parameter"),
        (blocking, lambda self, session: None, "first parameter"),
        (blocking, Agent("shop").capability("credit")(lambda session: None), "below decorators"),
    ]:
        with pytest.raises(ConfigError, match=fix):
            db.transaction(function)


async def test_the_relay_rejects_in_memory_sqlite(mesh):
    with pytest.raises(ConfigError, match="use a file"):
        await anext(Database(ENGINE).relay(mesh))


def test_only_the_library_in_use_is_imported():
    code = (
        "import sys, streammesh.sql; libraries = {'sqlalchemy', 'psycopg', 'django'};"
        "print(libraries & {*sys.modules});"
        "streammesh.sql.Database('postgresql:///shop'); print(libraries & {*sys.modules})"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n{'psycopg'}\n"
