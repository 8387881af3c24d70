"""A search of the index finds what a scan finds, and a run list can include the archive."""

import asyncio
import json
import random
import re
from datetime import UTC, datetime, timedelta

import pytest

from streammesh import Mesh, sync
from streammesh.errors import ConfigError
from streammesh.runs.archive.file_format import key_of
from streammesh.runs.record import RunRecord
from streammesh.sql_storage import backend
from streammesh.testing import run_until_idle
from streammesh.wire.times import iso
from tests.cli.conftest import Cli
from tests.sql_storage.conftest import on_both, on_postgres
from tests.support.driven_archive import make_agent
from tests.support.seeds import seeds
from tests.web.conftest import access, browser

__all__ = ["access", "browser"]
pytestmark = pytest.mark.full
START = datetime(2020, 1, 1, tzinfo=UTC)


def generated_runs(chance, count):
    """Many runs start together, and some share an ID."""
    for n in range(count):
        started = START.timestamp() * 1000 + 1000 * chance.randrange(count // 3)
        fields = {
            "capability": chance.choice(["ship", "bill"]),
            "version": chance.choice("12"),
            "state": chance.choice(["succeeded", "failed", "cancelled", "continued"]),
            "error": chance.choice(["KeyError: a", "ValueError: b"]),
            "generation": str(n),
            "started_at": iso(started),
            "finished_at": iso(started + 1000 * chance.randrange(9)),
            **{f"header.{name}": chance.choice("xy") for name in chance.sample("ab", chance.randint(0, 2))},
            **({"parent": "p"} if chance.random() < 0.3 else {}),
        }
        yield RunRecord(f"{chance.choice(['a', 'A', 'a_', 'b:'])}{chance.randrange(count)}", fields), f"{n:x}"


async def store_runs(storage, runs):
    for head, life in runs:
        line = {"run": head.id, "life": life, "records": 0, "head": head.fields}
        await storage.put(key_of(head, life), json.dumps(line).encode() + b"\n", replace=False)


def generated_filters(chance):
    def time():
        return START + timedelta(seconds=chance.randrange(50))

    filters = {
        "state": chance.sample(["succeeded", "failed", "cancelled"], chance.randint(1, 2)),
        "workflow": chance.choice(["ship", "bill@2"]),
        "header": {name: chance.choice("xy") for name in chance.sample("ab", chance.randint(1, 2))},
        "prefix": chance.choice(["a", "A", "a_", "b:1", "_"]),
        **{name: time() for name in ("since", "until", "ended_since", "ended_until")},
        "error_type": "KeyError",
        "top_level": True,
    }
    return dict(chance.sample(sorted(filters.items()), chance.randint(0, 3)))


def options_of(filters):
    words = []
    for name, value in filters.items():
        values = [*map("=".join, value.items())] if name == "header" else value if name == "state" else [value]
        for one in values:
            text = [] if one is True else [one if isinstance(one, str) else one.isoformat()]
            words += [f"--{name.replace('_', '-')}", *text]
    return words


@pytest.mark.costly
@pytest.mark.parametrize("storage_url", ["sqlite", "postgres", "asyncpg"], indirect=True)
@pytest.mark.parametrize("seed", seeds(1))
async def test_the_index_finds_what_a_scan_finds(url, storage_url, directory_url, seed, monkeypatch):
    monkeypatch.setattr(backend, "_FIRST_PAGE", 4)
    monkeypatch.setattr(backend, "_PAGE", 25)
    chance = random.Random(seed)
    runs = [*generated_runs(chance, 150)]
    latest = {}
    for head, life in sorted(runs, key=lambda run: (run[0].fields["started_at"], run[0].fields["finished_at"])):
        latest[head.id] = key_of(head, life)

    async def listed(namespace, storage, *words):
        monkeypatch.setenv("STREAMMESH_STORAGE_URL", storage)
        return (await asyncio.to_thread(Cli(url, namespace).ok, "archive", "ls", "--json", *words)).objects

    async with (
        Mesh.connect(url, namespace="indexed", storage=storage_url) as indexed,
        Mesh.connect(url, namespace="scanned", storage=directory_url) as scanned,
    ):
        for mesh in (indexed, scanned):
            await store_runs(mesh.store.external, runs)
        for _ in range(20):
            filters, limit = generated_filters(chance), chance.randint(1, 30)
            expected = await listed("scanned", directory_url, "--all", *options_of(filters))
            found = await listed("indexed", storage_url, "--limit", str(limit), *options_of(filters))
            assert found == expected[:limit], filters

            # A run list has only the run that an ID opens.
            opened = [(run["started_at"], run["id"]) for run in expected if latest[run["id"]] == run["key"]]
            ids, cursor = [], None
            while cursor is None or cursor:
                page = await indexed.runs(**filters, include_archive=True, limit=limit, cursor=cursor)
                ids, cursor = ids + [run.id for run in page], page.cursor or ""
            assert ids == [id for _, id in sorted(opened, reverse=True)], filters


async def expire(mesh, *ids):
    await mesh.store.commands(("DEL", key(id)) for id in ids for key in (mesh.keys.run, mesh.keys.journal))


@on_both
@pytest.mark.parametrize("mesh", [3], indirect=True)
@pytest.mark.leaves_work
async def test_redis_decides_about_a_run_that_it_has(mesh, archive):
    for id in ("old", "reused", "reopened", "kept"):
        await mesh.start("pay", id=id)
    await run_until_idle(mesh, make_agent())
    await archive.write()
    await expire(mesh, "old", "reused")
    await mesh.run("reopened").retry()
    await mesh.start("pay", id="reused")
    listed = await archive.mesh.runs(include_archive=True)
    assert sorted((run.id, run.state, run.from_archive) for run in listed) == [
        ("kept", "failed", False),
        ("old", "failed", True),
        ("reopened", "queued", False),
        ("reused", "queued", False),
    ]

    def failed():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace, storage=archive.storage.url) as blocking:
            return sorted(run.id for run in blocking.runs("failed", include_archive=True))

    assert await asyncio.to_thread(failed) == ["kept", "old"]


@on_postgres
async def test_a_page_does_not_read_all_archived_runs_that_redis_has_too(mesh, archive, monkeypatch):
    await asyncio.gather(*(mesh.start("echo") for _ in range(200)))
    await run_until_idle(mesh, make_agent())
    await archive.write()
    find, read = archive.storage.find, []

    async def counted(query):
        async for found in find(query):
            read.append(found)
            yield found

    monkeypatch.setattr(archive.storage, "find", counted)
    assert len(await archive.mesh.runs(include_archive=True, limit=10)) == 10
    assert len(read) <= 22


async def test_a_list_cannot_include_an_archive_without_an_index(url, namespace, directory_url):
    for storage in (None, directory_url):
        async with Mesh.connect(url, namespace=namespace, storage=storage) as mesh:
            with pytest.raises(ConfigError, match="archive ls"):
                await mesh.runs(include_archive=True)


@on_postgres
async def test_the_console_lists_and_opens_an_archived_run_but_offers_no_retry(mesh, archive, browser):
    for id in ("old", "kept"):
        await mesh.start("pay", id=id)
    await run_until_idle(mesh, make_agent())
    await archive.write()
    await expire(mesh, "old")
    assert "include_archive" not in (await browser.get("/runs")).text
    mesh.store.external = archive.storage
    page = await browser.get("/runs?state=all")
    assert ('name="include_archive"' in page.text, "/runs/old" in page.text) == (True, False)
    page = await browser.get("/runs?include_archive=1&state=failed")
    assert sorted(re.findall(r'href="/runs/(\w+)"', page.text)) == ["kept", "old"]
    assert re.findall(r'name="run" value="(\w+)"', page.text) == ["kept"]
    assert "--include-archive" in page.words
    assert "declined" in (await browser.get("/runs/old")).words
