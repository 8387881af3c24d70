"""No charge follows its refund, whenever a saga is cancelled and even if agents are killed. `--slow` cancels 500."""

import asyncio
import random
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh.errors import RunCancelled
from tests.chaos.saga_app import CHARGES
from tests.support.eventually import eventually
from tests.support.seeds import SEED

pytestmark = [pytest.mark.chaos, pytest.mark.leaves_work, pytest.mark.timeout(600)]
SAGAS_PER_KILL = 100


@pytest.mark.parametrize("mesh", [4], indirect=True)
@pytest.mark.parametrize("count", [45, pytest.param(500, marks=pytest.mark.slow)])
async def test_no_charge_follows_its_refund(mesh, count, tmp_path, request):
    room, interrupted = asyncio.Semaphore(24), []

    def start_agent():
        command = [sys.executable, "-m", "tests.chaos.saga_app", mesh.url, mesh.namespace, str(tmp_path)]
        process = subprocess.Popen(command, cwd=Path(__file__).parents[2])
        request.addfinalizer(lambda: (process.kill(), process.wait()))
        return process

    def effects(id):
        return (tmp_path / id).read_text().split() if (tmp_path / id).exists() else []

    async def order(number):
        dice, id = random.Random(f"{SEED} {number}"), f"order-{number}"
        how, charge = dice.choice(["plain", "limited", "limited", "step"]), dice.choice([*CHARGES])
        async with room:
            # A forwarded task checks on its proxy after two seconds.
            seconds, gift = dice.uniform(0, 3), dice.random() < 0.3
            run = await mesh.start("order", id=id, how=how, charge=charge, seconds=seconds, gift=gift)
            if number % SAGAS_PER_KILL == 30:
                agents.pop(0).kill()
                agents.append(start_agent())
            if number % 2:
                await eventually(lambda: effects(id), 120)
            await asyncio.sleep(dice.random() ** 2 * 1.2 * seconds)
            interrupted.append(effects(id)[-1:] == ["began"])
            await run.cancel()
            with pytest.raises(RunCancelled) as raised:
                await run.result(120)
        # A run that had not begun has no effects. Neither has a child that had not.
        assert "before it began" not in str(raised.value) or not effects(id)
        return [id, f"{id}-gift"] if gift else [id]

    async def is_quiet():
        return not await mesh.tasks("open")

    agents = [start_agent(), start_agent()]
    await mesh.call("plain-charge_def", order="warm-up", seconds=0)
    ids = [id for items in await asyncio.gather(*map(order, range(count))) for id in items]
    await eventually(is_quiet)
    # This outlasts any abandoned charge.
    await mesh.call("plain-charge_def", order="last", seconds=3)
    assert {
        id: seen for id in filter(effects, ids) if {*(seen := effects(id))[seen.index("refunded") :]} != {"refunded"}
    } == {}
    assert sum(interrupted) > count / 10
