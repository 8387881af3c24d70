"""Work that waits for an encryption key shows in `doctor` and the metrics until it no longer waits."""

from __future__ import annotations

import pytest

from streammesh import Agent, Encrypted, Mesh, Run
from streammesh.agent.tasks import key_check
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.registry.missing_keys import FIELD
from tests.inspection.test_metrics import scraped
from tests.runtime.test_encrypted import NEW, OLD, keys  # noqa: F401 (a fixture)
from tests.support.eventually import eventually

pytestmark = pytest.mark.quick_heartbeats

billing = Agent("billing")


@billing.capability("charge")
async def charge(card: Encrypted[str]) -> int:
    return len(card.reveal())


@billing.workflow("renew")
async def renew(run: Run, card: Encrypted[str]) -> int:
    return await run.step(charge, card)


async def reported(mesh: Mesh) -> list[tuple[str, str]]:
    findings = await examine_mesh(mesh.store, mesh.keys)
    return [(found.verdict, found.text) for found in findings if "encryption key" in found.text]


async def counted(mesh: Mesh) -> float:
    return (await scraped(mesh))["streammesh_agents_missing_keys",]


async def until_cleared(mesh: Mesh) -> None:
    async def cleared() -> bool:
        return not await reported(mesh)

    await eventually(cleared)
    assert await counted(mesh) == 0


@pytest.mark.full
@pytest.mark.parametrize("name", ["charge", "renew"])
async def test_waiting_work_is_a_fault_until_the_key_is_back(mesh, serve, keys, name):  # noqa: F811
    card = Encrypted.of("4242")
    keys.write_text(NEW)
    id = await serve(billing)
    assert FIELD not in (await mesh.agents())[0].fields
    work = await (mesh.enqueue(charge, card) if name == "charge" else mesh.start(renew, card=card))
    ((verdict, text),) = await eventually(lambda: reported(mesh))
    assert verdict == "fault"
    assert all(part in text for part in (f"work of {name} ", id, card.encrypted.split(".")[1]))
    assert await counted(mesh) == 1
    keys.write_text(f"{NEW},{OLD}")
    await until_cleared(mesh)
    assert await work.result(60) == 4


async def test_the_fault_ends_after_the_work_was_cancelled(mesh, serve, keys, monkeypatch):  # noqa: F811
    task = await mesh.enqueue(charge, Encrypted.of("4242"))
    keys.write_text("")
    await serve(billing)
    await eventually(lambda: reported(mesh))
    await task.cancel()
    monkeypatch.setattr(key_check, "VISIBLE_S", 0.0)
    await until_cleared(mesh)
