"""An erasure removes the customer's schedules, and warns about those that it must keep."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from streammesh import Agent, Mesh
from streammesh.erasure.erasure import Erased, Erasure
from streammesh.erasure.selection import Selection
from streammesh.scheduling.schedules import Schedule
from streammesh.testing import run_until_idle
from tests.support.data_scan import places_with

ADA = {"customer": "ada"}


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=4) as mesh:
        yield mesh


async def subscribe(mesh: Mesh, name: str, headers: dict[str, str], kind: str = "task") -> Schedule:
    terms: dict[str, Any] = {kind: "mail", "input": {"to": f"{headers.get('customer')}@example.com"}}
    return await mesh.schedule(name, every=3600, headers=headers, **terms)


async def names(mesh: Mesh) -> list[str]:
    return [record.name for record in await mesh.list_schedules()]


async def test_erase_removes_the_matching_schedules_and_their_work(mesh: Mesh) -> None:
    for number in range(8):
        schedule = await subscribe(mesh, f"news-{number}", {**ADA, "shop": "1"}, ("task", "workflow")[number % 2])
        await (schedule.run_now() if number < 4 else schedule.pause())
    await subscribe(mesh, "bob", {"customer": "bob"})
    await subscribe(mesh, "everyone", {})
    assert await mesh.erase(header={**ADA, "shop": "2"}) == await mesh.erase(tasks=["news-0"]) == Erased(0, 0, 0, 0, ())
    for dry_run in (True, False):
        assert len(await names(mesh)) == 10
        assert await mesh.erase(header=ADA, dry_run=dry_run) == Erased(2, 2, 0, 0, (), schedules=8)
    assert await names(mesh) == ["bob", "everyone"]
    assert [place for place in await places_with("ada@example.com", mesh) if mesh.namespace in place[0]] == []


async def test_declared_and_unreadable_schedules_stay_with_a_warning(mesh: Mesh) -> None:
    agent = Agent("mailer")
    agent.every(days=1, headers=ADA)(agent.capability("digest")(lambda: None))
    await run_until_idle(mesh, agent)
    await subscribe(mesh, "broken", ADA)
    await mesh.store.command("HSET", mesh.keys.schedule("broken"), "headers", "{")
    for dry_run in (True, False):
        erased = await mesh.erase(header=ADA, dry_run=dry_run)
        assert [text.partition(";")[0] for text in erased.warnings] == [
            "schedule broken was kept, because it cannot be read",
            "schedule digest was kept, because agent mailer declared it",
        ]
    assert (erased.schedules, await names(mesh)) == (0, ["broken", "digest"])


async def test_changes_during_the_erasure_count(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    erasure = Erasure(mesh.store, mesh.keys, Selection.of(ADA, None, None))
    items = await erasure.find()
    await (await subscribe(mesh, "added", ADA)).run_now()
    await subscribe(mesh, "moved", ADA)
    run = mesh.store.run

    async def after_a_change(name: str, *args: Any, **options: Any) -> Any:
        if name == "schedule_act":
            await subscribe(mesh, "added", {**ADA, "shop": "1"})
            await subscribe(mesh, "moved", {"customer": "bob"})
        return await run(name, *args, **options)

    monkeypatch.setattr(mesh.store, "run", after_a_change)
    assert await erasure.carry_out(items) == Erased(0, 1, 0, 0, (), schedules=1)
    assert await names(mesh) == ["moved"]
