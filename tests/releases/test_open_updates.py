"""Updates that 0.7 left without an answer take effect once."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import UpdateFailed
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release
from tests.releases.test_sagas_and_updates import kill
from tests.support.eventually import eventually
from tests.support.library import reaches, waits_for

pytestmark = pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)

agent = Agent("bank", gossip=False)
#: The steps that succeed in this process.
repaired: set[str] = set()


async def sync(id: str) -> None:
    if id not in repaired:
        repaired.add(id)
        raise OSError("down")


@agent.workflow("wallet")
async def wallet(run: Run, late: bool = False) -> int:
    paid = []

    async def pay(cents: int) -> int:
        if cents < 0:
            raise Reject("must be positive")
        paid.append(1 // cents + cents)
        await run.signal("approved")
        return sum(paid)

    if not late:
        run.update("pay")(pay)
    await run.signal("sync")
    await run.step(sync, run.id)
    run.update("pay")(pay)
    await run.signal("close")
    return sum(paid)


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        for id in ("open", "answered", "stuck"):
            await reaches(mesh.run(id), "failed")
            await mesh.run(id).retry()
        await asyncio.Event().wait()


@pytest.mark.costly
@pytest.mark.full
async def test_updates_of_0_7_take_effect_once(mesh, tmp_path):
    runs = {id: await mesh.start("wallet", id=id, late=id == "stuck") for id in ("open", "answered", "stuck", "failed")}
    env = unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(release_python(__file__, mesh.url, mesh.namespace), env=env) as old:
        try:
            await eventually(mesh.agents, 120)
            for cents in (0, -1):
                with pytest.raises(UpdateFailed):
                    await runs["failed"].update("pay", cents=cents, id=f"bad{cents}")
            for run in runs.values():
                first = asyncio.create_task(run.update("pay", cents=50, id="p"))
                await eventually(lambda run=run: mesh.store.command("HEXISTS", mesh.keys.run(run.id), "update p"))
                await run.signal("sync")
                with pytest.raises(UpdateFailed):
                    await first
            await waits_for(runs["open"], "approved", "close")
            await runs["answered"].signal("approved")
            await waits_for(runs["answered"], "close", "update pay")
            await reaches(runs["stuck"], "stuck")
        finally:
            await kill(mesh, old)
    for cents, stored in ((0, ("ZeroDivisionError", "")), (-1, ("", ""))):
        with pytest.raises(UpdateFailed) as caught:
            await runs["failed"].update("pay", cents=cents, id=f"bad{cents}")
        assert (caught.value.error_type, caught.value.cause_type) == stored
    repaired.update(runs)
    await runs["failed"].retry()
    await runs["stuck"].resume()
    async with working(mesh, agent):
        for run in runs.values():
            again = asyncio.create_task(run.update("pay", cents=50, id="p", timeout=60))
            await eventually(lambda run=run: is_known(mesh, run))
            await run.signal("approved")
            assert await again == 50
            await run.signal("close")
            assert await run.result(60) == 50


async def is_known(mesh, run):
    return not await mesh.store.command("HEXISTS", mesh.keys.update(run.id, "p"), "unanswered")


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import test_open_updates

    asyncio.run(test_open_updates.serve(*sys.argv[1:]))
