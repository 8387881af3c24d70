"""A mesh whose storage is a database, and the application's view of that database."""

import json
import sqlite3
from contextlib import closing

import psycopg
import pytest

from streammesh import Mesh
from tests.support.driven_archive import Archive

on_both = pytest.mark.parametrize("storage_url", ["sqlite", "postgres"], indirect=True)
on_postgres = pytest.mark.parametrize("storage_url", ["postgres"], indirect=True)


def query(url, statement):
    """Return the rows, with JSON columns decoded in SQLite too."""
    if not url.startswith("sqlite"):
        with psycopg.connect(url.replace("+asyncpg", ""), autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []
    with closing(sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)) as connection, connection:
        cursor = connection.execute(statement)
        decoded = [column[0] in ("headers", "input", "result", "answer") for column in cursor.description or ()]
        return [
            tuple(json.loads(cell) if is_json and cell else cell for cell, is_json in zip(row, decoded, strict=True))
            for row in cursor
        ]


@pytest.fixture
def sql(storage_url):
    return lambda statement: query(storage_url, statement)


@pytest.fixture
async def archive(mesh, storage_url):
    """Its client has the storage setting. The fixture ``mesh`` has none, so its agents archive nothing."""
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=storage_url) as own:
        await own.store.external.verify(owner=True)
        archive = Archive(own, own.store.external, lease=30)
        await archive.archiver.turn_on()
        yield archive
