"""With very many capabilities and dead letters, commands read one page and report the truncation."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, TaskState
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.overview import PAGE
from streammesh.inspection.task_listing import TaskListing
from streammesh.registry.registry import Card
from streammesh.testing.until_idle import run_until_idle, working
from streammesh.wire.times import iso

NAMES = 10 * PAGE


class Counting:
    """Counts the commands of a store, and what they bring."""

    def __init__(self, mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
        self.commands = self.elements = 0
        once = mesh.store.commands

        async def counted(commands: Iterable[Sequence[Any]], **options: Any) -> list[Any]:
            listed = list(commands)
            replies = await once(listed, **options)
            self.commands += len(listed)
            self.elements += sum(len(reply) for reply in replies if isinstance(reply, list | set))
            return replies

        monkeypatch.setattr(mesh.store, "commands", counted)


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    """One capability that an agent offers has work, 5,000 others were used once."""
    agent = Agent("ann")

    @agent.capability("zoom")
    async def zoom() -> None: ...

    async with Mesh.connect(url, namespace=namespace) as mesh:
        await run_until_idle(mesh, agent)
        for start in range(0, NAMES, 1000):
            names = [f"cap{n}" for n in range(start, start + 1000)]
            await mesh.store.command("SADD", mesh.keys.caps(), *names)
            await mesh.store.commands([("XADD", mesh.keys.tasks(name), "*", "payload", "{}") for name in names])
        yield mesh


async def test_status_reads_one_page_of_capabilities_and_prefers_capabilities_with_live_agents(mesh: Mesh) -> None:
    agent = Agent("bob")

    @agent.capability("zoom")
    async def zoom() -> None: ...

    async with working(mesh, agent):
        seen = await mesh.status.overview()
        assert (len(seen.capabilities), seen.known) == (PAGE, NAMES + 1)
        assert [item.capability for item in seen.capabilities if item.agents] == ["zoom"]
        names, known = await mesh.status.page(NAMES + 1)
        assert known == NAMES + 1 == len(names)
    for look in (
        mesh.status.overview,
        lambda: TaskListing(mesh.store, mesh.keys).tasks({TaskState.QUEUED, TaskState.RUNNING}),
    ):
        with pytest.MonkeyPatch.context() as patch:
            count = Counting(mesh, patch)
            await look()
            assert count.commands < 12 * PAGE
            assert count.elements < 30 * PAGE
    assert not (await TaskListing(mesh.store, mesh.keys).tasks({TaskState.QUEUED})).complete
    with pytest.MonkeyPatch.context() as patch:
        count = Counting(mesh, patch)
        findings = {item.subject: item.text for item in await examine_mesh(mesh.store, mesh.keys)}
        assert count.commands < 20 * PAGE
    assert findings["capabilities"].startswith(f"checked {PAGE} of {NAMES + 1},")
    assert "stream" not in findings, "a capability beyond the page is none that was never offered"


async def test_removing_a_dead_agent_does_not_scan_all_capabilities(mesh: Mesh, url: str) -> None:
    card = Card("dee", "boot", 10.0, ("zoom", "cap1"), {"state": "ready"})
    id, _ = await mesh.registry.join(card)
    await mesh.store.command("DEL", mesh.keys.agent(id))
    async with Redis.from_url(url, decode_responses=True) as redis:
        before = await redis.info("commandstats")
        assert (await mesh.registry.expire()).dead == (id,)
        after = await redis.info("commandstats")
    calls = {name: item["calls"] - before.get(name, {"calls": 0})["calls"] for name, item in after.items()}
    assert calls["cmdstat_srem"] >= 2
    # Other tests share the server, so check only that there is far less than one command per name.
    assert sum(calls.values()) < NAMES
    assert await mesh.store.command("SMEMBERS", mesh.keys.cap_agents("cap1")) == []


async def test_dead_letter_listing_returns_fewer_entries_if_their_payloads_are_large(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.store.command("ZADD", mesh.keys.letters(), 1, "zoom")
        for n in range(20):
            fields = ("id", f"d{n}", "at", "2026", "payload", "9" * 1_000_000)
            await mesh.store.command("XADD", mesh.keys.dead("zoom"), f"{n + 1}-0", *fields)
        letters, older, _ = await mesh.dead.newest(20, payloads=False)
        assert (letters[-1].id, len(letters), older) == ("d19", 9, 11)


@pytest.mark.costly
@pytest.mark.full
async def test_dead_letters_are_read_newest_first_and_only_up_to_the_limit(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        # Of 1,000 others the letters are older: their streams are not read.
        others = [word for n in range(1000) for word in (0, f"other{n}")]
        await mesh.store.command("ZADD", mesh.keys.letters(), 3000, "zoom", 2999, "pack", *others)
        for n in range(3000):
            at = iso(1_700_000_000_000 + n)
            word = "odd" if n % 1000 == 7 else "usual"
            name = "zoom" if n % 3 else "pack"
            fields = ("id", f"d{n}", "reason", word, "error", "", "at", at, "payload", f"[{n}]")
            await mesh.store.command("XADD", mesh.keys.dead(name), f"{n + 1}-0", *fields)
        with pytest.MonkeyPatch.context() as patch:
            count = Counting(mesh, patch)
            letters, older, _ = await mesh.dead.newest(100)
            assert count.elements <= 2 * 1002 + 400  # the names, and letters of two of them
        assert [item.id for item in letters] == [f"d{n}" for n in range(2900, 3000)]
        assert older == 2900
        assert [item.payload for item in letters] == [f"[{n}]" for n in range(2900, 3000)]
        bare, older, _ = await mesh.dead.newest(1, payloads=False)
        assert (bare[0].id, bare[0].payload, older) == ("d2999", "", 2999)
        assert await mesh.dead.payload(bare[0]) == "[2999]"
        every, older, _ = await mesh.dead.newest(5000)
        assert ([item.id for item in every], older) == ([f"d{n}" for n in range(3000)], 0)
        odd, _, _ = await mesh.dead.newest(2, error="odd")
        assert [item.id for item in odd] == ["d1007", "d2007"]
        late, _, _ = await mesh.dead.newest(5000, since=iso(1_700_000_002_990))
        assert [item.id for item in late] == [f"d{n}" for n in range(2990, 3000)]
        await mesh.store.command("HSET", mesh.keys.task("d5"), "capability", "zoom", "letter", "6-0")
        with pytest.MonkeyPatch.context() as patch:
            count = Counting(mesh, patch)
            found = await mesh.dead.letter("d5")
            assert count.elements < 10
        assert found is not None
        assert found.id == "d5"
