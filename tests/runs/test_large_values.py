"""Large values are stored outside the journal, which stays readable, and are restored wherever they are used."""

from __future__ import annotations

import re
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run
from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.agent.runs import run_committer
from streammesh.agent.runs.run_executor import RunExecutor
from streammesh.errors import PayloadTooLarge, StepFailed
from streammesh.testing.replay import assert_replays
from streammesh.testing.until_idle import run_until_idle
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

BOOK = "It was a dark and stormy night. " * 2000  # 64 KB


def printer() -> Agent:
    agent = Agent("printer")

    @agent.capability("print")
    async def print_it(text: str) -> dict[str, Any]:
        return {"printed": text}

    @agent.workflow("press")
    async def press(run: Run, manuscript: str, rounds: int = 0) -> str:
        copy = await run.step(str.upper, manuscript)
        printed = await run.call("print", text=copy)
        review = await run.signal("review")
        if rounds:
            run.continue_as_new(manuscript=manuscript, rounds=rounds - 1)
        return str(printed["printed"] + review)

    return agent


async def test_journal_stores_a_short_reference_and_the_run_gets_the_full_value(mesh: Mesh) -> None:
    run = await mesh.start("press", manuscript=BOOK, id="large")
    await run.signal("review", BOOK)
    await run_until_idle(mesh, printer())
    assert await run.result(timeout=10) == BOOK.upper() + BOOK
    lines = await mesh.store.command("LRANGE", mesh.keys.journal("large"), 0, -1)
    assert max(map(len, lines)) < 500
    first = next(line for line in lines if '"large":' in line)
    assert re.match(r'\{"what":"start","life":"\w+","workflow":"press","version":1,', first)
    history = await run.history()
    assert [record["what"] for record in history] == ["start", "signal", "step", "call", "done", "end"]
    assert history[4]["result"] == {"printed": BOOK.upper()}
    assert_replays(press_of(), history)
    # It ends with the run.
    assert await mesh.store.command("PTTL", mesh.keys.large("large")) > 0


def press_of() -> Any:
    return printer().workflows["press"].function


async def test_continue_as_new_deletes_large_values_that_the_new_journal_does_not_use(mesh: Mesh) -> None:
    run = await mesh.start("press", manuscript=BOOK, rounds=1, id="anew")
    await run.signal("review", "good")
    await run.signal("review", BOOK)
    await run_until_idle(mesh, printer())
    assert await run.result(timeout=10) == BOOK.upper() + BOOK
    places = await mesh.store.command("HKEYS", mesh.keys.large("anew"))
    assert len(places) == len([one for one in await run.history() if len(str(one)) > 16_384])


async def test_fork_has_its_own_copy_of_large_values(mesh: Mesh) -> None:
    run = await mesh.start("press", manuscript=BOOK, id="origin")
    await run.signal("review", "good")
    await run_until_idle(mesh, printer())
    fork = await run.fork(from_step="print.0", id="copy")
    await mesh.store.command("DEL", mesh.keys.large("origin"))
    await run_until_idle(mesh, printer())
    assert await fork.result(timeout=10) == BOOK.upper() + "good"


async def test_value_above_the_size_limit_raises_payload_too_large(mesh: Mesh) -> None:
    agent = Agent("printer")

    @agent.workflow("huge")
    async def huge(run: Run) -> str:
        try:
            await run.step(lambda: "x" * 70_000_000)
        except StepFailed as failed:
            return str(failed)
        return "?"

    run = await mesh.start("huge")
    await run_until_idle(mesh, agent)
    assert "the limit is 67108864; store it elsewhere and pass a reference" in await run.result(timeout=10)
    with pytest.raises(PayloadTooLarge):
        await mesh.start("press", manuscript="x" * 70_000_000)


async def test_large_values_are_stored_in_an_expiring_redis_hash(mesh: Mesh, redis: Redis) -> None:
    run = await mesh.start("press", manuscript=BOOK, id="shown")
    assert await redis.hkeys(mesh.keys.large("shown")) == ["0"]
    await run.terminate()
    assert await redis.pttl(mesh.keys.large("shown")) > 0


async def test_a_long_journal_is_read_in_pages(mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """By who looks at it, and by an agent whose claim did not carry it."""
    agent = Agent("pager")

    @agent.workflow("long")
    async def long(run: Run) -> int:
        sizes = [len(await run.step(lambda n=n: "x" * n)) for n in (10, 20_000, 30_000, 5, 40_000, 20_000)]  # type: ignore[call-overload]
        return sum(sizes) + await run.signal("go")

    await serve(agent)
    run = await mesh.start("long")
    await reaches(run, "parked")
    before = await run.history()
    monkeypatch.setattr("streammesh.runs.run_store.PAGE_RECORDS", 2)
    monkeypatch.setattr("streammesh.runs.run_store.PAGE_BYTES", 25_000)
    assert await run.history() == before
    former = RunExecutor.start

    def start(self: RunExecutor, held: RunClaim) -> None:
        held.length, held.journal = len(held.journal) or held.length, []
        former(self, held)

    monkeypatch.setattr(RunExecutor, "start", start)
    await run.signal("go", 1)
    assert await run.result(10) == 110_016


async def test_last_of_many_status_updates_wins_and_an_oversized_status_raises(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_committer, "MAX_COMMIT_BYTES", 3 * len(BOOK))
    agent = Agent("printer")

    @agent.workflow("count")
    async def count(run: Run) -> None:
        pages = [BOOK]
        run.set_status(pages=pages)
        pages.clear()
        for page in range(100):
            run.set_status(page=page)
            run.emit(page)
        with pytest.raises(PayloadTooLarge, match="the status has"):
            run.set_status(page=-1, more=BOOK * 16)

    await serve(agent)
    run = await mesh.start("count")
    await run.result(30)
    assert await run.status() == {"pages": [BOOK], "page": 99}


@pytest.mark.leaves_work
async def test_run_gets_stuck_if_it_emits_too_many_bytes_between_two_awaits(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_committer, "MAX_COMMIT_BYTES", 3 * len(BOOK))
    agent = Agent("printer")

    @agent.workflow("read")
    async def read(run: Run, waits: bool) -> None:
        for _ in range(5):
            run.emit(BOOK)
            if waits:
                await run.sleep(0.001)

    await serve(agent)
    await (await mesh.start("read", waits=True)).result(10)
    run = await mesh.start("read", waits=False)
    await reaches(run, "stuck")
    assert "emit smaller batches" in (await run.head()).fields["error"]
