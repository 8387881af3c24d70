"""Uses a database through each supported library, as an application would.

A test writes its SQL code once, as ``async def body(tx, …)``. On a blocking library, the body never suspends.
"""

import asyncio
import functools
import inspect
import secrets
import sqlite3
import threading
from contextlib import closing, nullcontext

import psycopg
import sqlalchemy
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from streammesh import Agent
from streammesh.sql import Database

POSTGRES = ("sqlalchemy", "sqlalchemy-async", "psycopg", "psycopg-async", "django")
POOLS = ("pool", "pool-async", "django-pool")
SQLITE = ("sqlalchemy-sqlite", "sqlalchemy-async-sqlite", "django-sqlite")
TABLES = ("CREATE TABLE orders (id INTEGER PRIMARY KEY)", "CREATE TABLE ledger (kind TEXT, id INTEGER)")


async def resolved(value):
    return await value if inspect.isawaitable(value) else value


def query(url, statement):
    """Run a statement on a separate connection, commit, and return the rows."""
    with closing(psycopg.connect(url) if "://" in url else sqlite3.connect(url, timeout=30)) as connection:
        cursor = connection.execute(statement)
        rows = cursor.fetchall() if cursor.description else []
        connection.commit()
        return rows


def _run_blocking(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the body suspended on a blocking library")


class Library:
    """``kind`` is one of the names above. ``url`` is a PostgreSQL URL or the path of a SQLite file."""

    def __init__(self, kind, url, *, pgbouncer=False, schema=None):
        self.kind, self.url = kind, url
        self.package, self.is_async = kind.partition("-")[0], "async" in kind
        self.query = functools.partial(query, url)
        if self.package == "sqlalchemy":
            self.source = self._engine(pgbouncer)
        elif self.package == "django":
            self.source = self._django_connection()
        elif self.package == "pool":
            pool = AsyncConnectionPool if self.is_async else ConnectionPool
            self.source = pool(url, min_size=1, max_size=8, open=False, kwargs={"row_factory": dict_row})
        else:
            self.source = url
        self.db = Database(self.source, schema=schema)
        # Without a pool, a test's own Django queries open a connection in every thread.
        self._threads = threading.Semaphore(10) if self.package == "django" else nullcontext()

    def _engine(self, pgbouncer):
        create = create_async_engine if self.is_async else sqlalchemy.create_engine
        if "sqlite" in self.kind:
            return create(f"sqlite{'+aiosqlite' * self.is_async}:///{self.url}")
        driver = "asyncpg" if self.is_async and not pgbouncer else "psycopg"
        options = {"prepare_threshold": None} if pgbouncer else {}
        return create(self.url.replace("postgresql", f"postgresql+{driver}"), connect_args=options)

    def _django_connection(self):
        from django.db import connections

        if "sqlite" in self.kind:
            settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": self.url}
        else:
            url = sqlalchemy.make_url(self.url)
            settings = {"ENGINE": "django.db.backends.postgresql", "NAME": url.database, "USER": url.username}
            settings |= {"HOST": url.host, "PORT": url.port, "OPTIONS": {"pool": True} if "pool" in self.kind else {}}
        alias = secrets.token_hex(4)
        connections.settings[alias] = connections.configure_settings({"default": settings})["default"]
        return connections[alias]

    async def __aenter__(self):
        if self.package == "pool":
            await resolved(self.source.open())
        return self

    async def __aexit__(self, *_):
        if self.package == "sqlalchemy":
            await resolved(self.source.dispose())
        elif self.package == "pool":
            await resolved(self.source.close())
        elif self.package == "django":
            from django.db import connections

            if "pool" in self.kind:
                self.source.close_pool()
            del connections.settings[self.source.alias]

    def agent(self, *, relay=True, **options):
        agent = Agent("shop", **options)
        if relay:
            agent.lifespan(self.db.relay)
        agent.capability("ping")(lambda: None)

        @agent.around_thread
        def close_connection(work):
            try:
                yield
            finally:
                self._close_thread_connection()

        return agent

    def _close_thread_connection(self):
        if self.package == "django":
            from django.db import connections

            connections[self.source.alias].close()

    async def execute(self, tx, statement):
        if self.package == "django":
            from django.db import connections

            with connections[self.source.alias].cursor() as cursor:
                cursor.execute(statement)
        else:
            await resolved(tx.execute(sqlalchemy.text(statement) if self.package == "sqlalchemy" else statement))

    def transaction(self, body, **options):
        """Apply ``@db.transaction`` to the form of ``body`` that this library needs."""
        if self.is_async:
            return self.db.transaction(body, **options)
        implicit = (None,) if self.package == "django" else ()

        @functools.wraps(body)
        def blocking(*args, **kwargs):
            return _run_blocking(body(*implicit, *args, **kwargs))

        signature = inspect.signature(body)
        blocking.__signature__ = signature.replace(parameters=[*signature.parameters.values()][len(implicit) :])
        return self.db.transaction(blocking, **options)

    async def call(self, function, *args):
        """Call a function of this library from the event loop."""
        if self.is_async:
            return await resolved(function(*args))

        def in_thread():
            with self._threads:
                try:
                    return function(*args)
                finally:
                    self._close_thread_connection()

        return await asyncio.to_thread(in_thread)

    async def commit(self, body):
        """Run ``body`` in the library's ordinary transaction, as a web request does."""
        return await self.call(self._commit_async if self.is_async else self._commit_blocking, body)

    async def send(self, *calls):
        """Commit calls of the form ``lambda outbox: outbox.enqueue(…)``, and return their results."""

        async def body(tx):
            return [await resolved(call(self.db.outbox(tx))) for call in calls]

        return await self.commit(body)

    def _commit_blocking(self, body):
        if self.package == "django":
            from django.db import transaction

            with transaction.atomic(using=self.source.alias):
                return _run_blocking(body(None))
        if self.package == "sqlalchemy":
            with Session(self.source) as session, session.begin():
                return _run_blocking(body(session))
        with self.source.connection() if self.package == "pool" else psycopg.connect(self.url) as connection:
            return _run_blocking(body(connection))

    async def _commit_async(self, body):
        if self.package == "sqlalchemy":
            async with AsyncSession(self.source) as session, session.begin():
                return await body(session)
        opened = self.source.connection() if self.package == "pool" else await psycopg.AsyncConnection.connect(self.url)
        async with opened as connection:
            return await body(connection)

    def waiting(self):
        return self.query("SELECT count(*) FROM streammesh_outbox WHERE error IS NULL")[0][0]

    def ledger(self):
        return sorted(self.query("SELECT kind, id FROM ledger"))
