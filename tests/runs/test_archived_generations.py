"""The archive keeps each generation of a run that continues as new."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunNotFound
from streammesh.runs.archive.file_format import key_of
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli, Outcome
from tests.releases.release_code import release_python, unpack_release
from tests.support.archived_runs import LARGE
from tests.support.data_scan import places_with
from tests.support.driven_archive import Archive, archived, waiting
from tests.support.run_lines import parse_runs

agent, BROKEN = Agent("billing"), set[str]()


async def book(id: str) -> None:
    if id in BROKEN:
        raise ValueError("the ledger is down")


@agent.workflow("receipt")
async def receipt(run: Run) -> None:
    return None


@agent.workflow("plan", version=2)
async def plan_2(run: Run, month: int) -> int:
    if await run.signal("note") != "end":
        await run.step(book, run.id)
        await run.child("receipt", wait=False)
        run.continue_as_new(month=month + 1)
    return month


@agent.workflow("plan")
async def plan_1(run: Run) -> None:
    await run.signal("note")
    run.continue_as_new(plan_2, month=1)


@agent.workflow("secret", archive=False)
async def secret(run: Run) -> None:
    run.continue_as_new(plan_2, month=1)


@pytest.fixture
async def reader(mesh: Mesh, directory_url: str) -> AsyncIterator[Mesh]:
    """A client with the storage. The agent has none, so a test decides when runs are archived."""
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=directory_url) as reader:
        yield reader


@pytest.fixture
async def archive(reader: Mesh) -> Archive:
    assert reader.store.external is not None
    archive = Archive(reader, reader.store.external, lease=30)
    await archive.archiver.turn_on()
    return archive


async def live(mesh: Mesh, id: str, *notes: str) -> None:
    await mesh.start("plan", {}, id=id, signals=[("note", note) for note in notes], headers={"customer": id})
    await run_until_idle(mesh, agent)


async def generations(archive: Archive) -> list[tuple[str, ...]]:
    heads = [run.head.fields for run in await archived(archive.storage) if run.head.workflow != "receipt"]
    return [(head["state"], head.get("generation", ""), head["version"]) for head in heads]


async def test_each_generation_is_archived_and_the_cli_reads_it(
    mesh: Mesh, archive: Archive, directory_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cli(words: str, stdin: str = "") -> Outcome:
        return await asyncio.to_thread(Cli(mesh.url, mesh.namespace), *words.split(), stdin=stdin)

    await live(mesh, "ada", "first")
    await mesh.run("ada").signal("note", "x" * LARGE)
    await run_until_idle(mesh, agent)
    assert "set STREAMMESH_STORAGE_URL" in (await cli("run show ada --generation 0")).err
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    assert "does not have it" in (await cli("run show ada --generation 0")).err
    await archive.write()
    assert await generations(archive) == [("continued", "0", "1"), ("continued", "1", "2")]

    shown = (await cli("run show ada --generation 1 --json --full")).json
    assert (shown["state"], shown["input"], shown["headers"]) == ("continued", {"month": 1}, {"customer": "ada"})
    steps = [step for step in shown["steps"] if step["what"] != "patched"]
    assert ([step["name"] for step in steps], steps[0]["value"]) == (["note", "book", "receipt"], "x" * LARGE)
    assert "continued: as plan@2" in (await cli("run show ada --generation 0")).out
    assert "first" in (await cli("run history ada --generation 0")).out
    assert (await cli("run graph ada --generation 1 --json")).json["state"] == "continued"
    assert (await cli("run show ada --generation 2 -q")).out == "parked\n"
    assert "its latest generation is 2" in (await cli("run history ada --generation 3")).err
    exported = (await cli("run export ada --generation 1")).out
    replayed = (await cli(f"run replay --app {__name__}:agent --journal - --prefixes --json", exported)).json
    assert (replayed["ok"], replayed["remark"]) == (True, None)
    assert [row["generation"] for row in (await cli("archive ls --state continued --json")).objects] == [1, 0]
    assert [row["workflow"] for row in (await cli("archive ls --json")).objects] == ["receipt"]


async def test_a_generation_is_never_taken_for_the_runs_outcome(mesh: Mesh, reader: Mesh, archive: Archive) -> None:
    await live(mesh, "ada", "first", "end")
    await live(mesh, "bob", "first")
    await archive.write()
    await mesh.store.command("DEL", mesh.keys.run("ada"), mesh.keys.run("bob"))
    assert await reader.run("ada").result(5) == 1
    with pytest.raises(RunNotFound):
        await reader.run("bob").head()
    assert await reader.journal.key_of_generation("bob", 0)


async def test_generation_of_a_retried_run_replaces_its_failed_copy(
    mesh: Mesh, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setitem(globals(), "BROKEN", {"ada"})
        await live(mesh, "ada", "first", "second")
    await archive.write()
    assert await generations(archive) == [("continued", "0", "1"), ("failed", "1", "2")]
    await mesh.run("ada").retry()
    await run_until_idle(mesh, agent)
    _, retried, *_ = await archive.write()
    assert await generations(archive) == [("continued", "0", "1"), ("continued", "1", "2")]
    assert (retried.head.fields["retries"], "the ledger is down" in "".join(retried.texts)) == ("1", True)


async def test_generation_follows_the_archive_option_of_its_own_workflow(mesh: Mesh, archive: Archive) -> None:
    await mesh.start("secret", signals=[("note", "first")])
    await run_until_idle(mesh, agent)
    await archive.write()
    assert await generations(archive) == [("continued", "1", "2")]


@pytest.mark.parametrize("selection", [{"runs": ["ada"]}, {"header": {"customer": "ada"}}], ids=["id", "header"])
async def test_erase_deletes_archived_and_waiting_generations(
    mesh: Mesh, reader: Mesh, archive: Archive, selection: dict[str, object]
) -> None:
    await live(mesh, "ada", "Lovelace", "Lovelace")
    await live(mesh, "bob", "Babbage")
    await archive.write()
    await mesh.run("ada").signal("note", "Lovelace")
    await run_until_idle(mesh, agent)
    assert (len(await places_with("Lovelace", reader)), await waiting(mesh)) == (3, 2)
    erased = await reader.erase(**selection)
    assert (erased.runs, erased.archived) == (3, 3), "the run and two receipts; two generations and a receipt"
    assert (await places_with("Lovelace", reader), await waiting(mesh)) == ({}, 0)
    assert len(await places_with("Babbage", reader)) == 1


OLD_ARCHIVER = """
import sys
from streammesh.runs.archive.archiver import Archiver
from streammesh.sync import Mesh
with Mesh.connect(sys.argv[1], namespace=sys.argv[2], storage=sys.argv[3]) as mesh:
    mesh.wait(lambda inner: Archiver(inner.store, inner.keys, inner.journal, inner.store.external, 30).archive(0))
    mesh.wait(lambda inner: inner.store.command("DEL", inner.keys.run("ada")))
    print(mesh.run("ada").result(5))
"""


@pytest.mark.costly
@pytest.mark.full
async def test_each_generation_that_0_7_has_archived_is_read_under_its_own_name(
    mesh: Mesh, reader: Mesh, archive: Archive, directory_url: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    await live(mesh, "ada", "first", "second", "end")
    folder: Path = tmp_path_factory.mktemp("release")
    command = release_python("-c", OLD_ARCHIVER, mesh.url, mesh.namespace, directory_url)
    env = unpack_release("c2b8cee7", folder / "code")
    assert await asyncio.to_thread(subprocess.check_output, command, env=env, cwd=folder, timeout=60) == b"2\n"
    assert await generations(archive) == [("continued", "0", "1"), ("continued", "1", "2"), ("succeeded", "2", "2")]
    key = await reader.journal.key_of_generation("ada", 1)
    (run,) = parse_runs((await archive.storage.get(key) or b"").splitlines(), key)
    assert ("retries" in run.head.fields, json.loads(run.texts[0])["input"]) == (False, {"month": 1})
    assert key_of(run.head, run.life) == key
