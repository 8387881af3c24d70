"""Open panels, sagas and sessions move from the previous release to the current code and back, with SIGKILL."""

import asyncio
import json
import subprocess
from collections import defaultdict
from contextlib import ExitStack, suppress

import pytest

from streammesh import Mesh, __version__
from streammesh.errors import RunCancelled, UnknownAgent
from tests.releases.release_code import HERE, PREVIOUS_RELEASE, release_python, unpack_release
from tests.support.eventually import eventually

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

DEPLOYMENTS = OLD, NEW, BACK = range(3)
UP, DOWN = [OLD, NEW], [NEW, BACK]
SAGA = ("reserve", "charge", "ship", "refund", "release")
PANEL = ("legal assesses", "risk assesses", "legal votes", "risk votes", "sign")


def plan(effects, *deployments):
    return {what: [when] if isinstance(when, int) else when for what, when in zip(effects, deployments, strict=True)}


#: By run: the deployments in which each effect begins. An effect with two is running when its agent is killed.
PLANS = {
    "saga-1": plan(SAGA, OLD, UP, NEW, DOWN, BACK),
    "saga-2": plan(SAGA, UP, DOWN, BACK, BACK, BACK),
    "saga-3": plan(SAGA, OLD, OLD, OLD, UP, DOWN),
    "saga-4": plan(SAGA, NEW, NEW, NEW, DOWN, BACK),
    "saga-5": plan(SAGA, DOWN, BACK, BACK, BACK, BACK),
    "panel-1": plan(PANEL, OLD, UP, NEW, DOWN, BACK),
    "panel-2": plan(PANEL, OLD, OLD, UP, OLD, DOWN),
    "panel-3": plan(PANEL, NEW, NEW, DOWN, NEW, BACK),
    "session-1": plan(("a", "b", "c.", "save a b c."), OLD, NEW, BACK, BACK),
    "session-2": plan(("a", "b.", "save a b."), NEW, BACK, BACK),
    # Its second page comes too late, and starts the next run.
    "session-3": plan(("a.", "save a.", "late", "c.", "save late c."), OLD, UP, NEW, BACK, BACK),
    # It is cancelled just before the rollback, while its charge does not stop.
    "saga-6": plan(("reserve", "charge", "refund", "release"), OLD, UP, BACK, BACK),
}


def start_call(id, **options):
    given = PLANS[id] | ({"cancelled in": "charge"} if id == "saga-6" else {})
    return {"workflow": id.partition("-")[0], "input": {"plan": given}, "id": id, **options}


def page_call(id, page):
    return start_call(id, on_conflict="again", signals=[("page", page)])


def calls_of(deployment):
    for id, effects in PLANS.items():
        beginning = [what for what, when in effects.items() if when[0] == deployment]
        if id.startswith("session"):
            yield from (page_call(id, what) for what in beginning if not what.startswith(("save", "late")))
        elif next(iter(effects)) in beginning:
            yield start_call(id)


async def cancel_during_its_charge(mesh, id):
    async def is_stopping():
        tasks = await mesh.tasks("open", "limited", prefix=id)
        return {"cancel" in (await mesh.task(task.id).record()).fields for task in tasks} == {True}

    await mesh.run(id).cancel()
    await eventually(is_stopping)


class Shop:
    def __init__(self, stack, folder, url, namespace, shards):
        self.stack, self.address, self.ledger = stack, (url, namespace, str(shards)), folder / "ledger"
        self.previous, self.agents = unpack_release(PREVIOUS_RELEASE, folder / "release"), []
        self.ledger.touch()

    def launch(self, deployment, command, *words):
        line = release_python(str(HERE / "open_work_app.py"), command, *self.address, *words)
        process = self.stack.enter_context(subprocess.Popen(line, env=None if deployment == NEW else self.previous))
        self.stack.callback(process.kill)
        return process

    async def start(self, deployment, calls):
        assert await asyncio.to_thread(self.launch(deployment, "start", json.dumps([*calls])).wait, 60) == 0

    async def deploy(self, mesh, deployment):
        """Start the next agents, and then kill their predecessors."""
        leaving = self.agents
        self.agents = [self.launch(deployment, name, str(self.ledger), str(deployment)) for name in ("shop", "experts")]

        async def ready():
            ids = {int(agent.fields["pid"]): agent.id for agent in await mesh.agents() if agent.state == "ready"}
            return all(process.pid in ids for process in self.agents + leaving) and ids

        ids = await eventually(ready, 60)
        if deployment == BACK:
            await cancel_during_its_charge(mesh, "saga-6")
        for process in leaving:
            process.kill()
            process.wait()
        for process in leaving:
            with suppress(UnknownAgent):  # Another agent may have noticed first.
                await mesh.registry.evict(ids[process.pid])

    def effects(self):
        return [json.loads(line) for line in self.ledger.read_text().split("\n")[:-1]]

    async def until_only_hanging_work_is_left(self, mesh, deployment):
        """Otherwise a kill could repeat an effect that has ended but is not yet recorded."""
        due = {(id, what): when for id in PLANS for what, when in PLANS[id].items() if deployment in when}
        asked = sum(what.startswith(("legal", "risk")) and when[-1] > deployment for (_, what), when in due.items())

        async def is_recorded():
            roles = [task for task in await mesh.tasks("open") if task.capability.startswith("streammesh.")]
            return len(roles) == asked and {run.state for run in await mesh.runs("open", "session")} <= {"parked"}

        await eventually(lambda: {(id, what) for id, what, at, *_ in self.effects() if at == deployment} >= {*due}, 60)
        await eventually(is_recorded, 60)


@pytest.mark.parametrize("shards", [1, 3])
async def test_only_interrupted_effects_repeat_in_an_upgrade_and_a_rollback(url, namespace, tmp_path, shards):
    with ExitStack() as stack:
        shop = Shop(stack, tmp_path, url, namespace, shards)
        await shop.start(OLD, calls_of(OLD))
        async with Mesh.connect(url, namespace=namespace) as mesh:
            await shop.deploy(mesh, OLD)
            await shop.until_only_hanging_work_is_left(mesh, OLD)
            await shop.start(NEW, [page_call("session-3", "late")])
            for deployment in (NEW, BACK):
                await shop.deploy(mesh, deployment)
                await shop.start(deployment, calls_of(deployment))
                await shop.until_only_hanging_work_is_left(mesh, deployment)
            with pytest.raises(RunCancelled):
                await mesh.run("saga-6").result(60)
            results = {id: await mesh.run(id).result(60) for id in PLANS if id != "saga-6"}
            assert await mesh.tasks("open") == []

    panel = [{"legal": "legal assesses", "risk": "risk assesses"}, "yes", ["legal", "risk"]]
    assert results == {
        **{f"saga-{number}": "compensated" for number in range(1, 6)},
        **{f"panel-{number}": panel for number in range(1, 4)},
        "session-1": ["a", "b", "c."],
        "session-2": ["a", "b."],
        "session-3": ["late", "c."],
    }
    began, keys = defaultdict(dict), defaultdict(set)
    for id, what, deployment, version, key in shop.effects():
        assert (version == __version__) == (deployment == NEW)
        began[id].setdefault(what, []).append(deployment)
        keys[id, what].add(key)
    assert began == PLANS
    assert [list(began[id]) for id in PLANS if "saga" in id] == [list(PLANS[id]) for id in PLANS if "saga" in id]
    # A repeated effect keeps its idempotency key, which no other effect has.
    assert sum(map(len, keys.values())) == len(set().union(*keys.values())) == len(keys)
