"""The procedures of docs/upgrading.md take open panels, sagas and running schedules to this release and back."""

import asyncio
import json
import os
import subprocess
from collections import Counter
from contextlib import ExitStack
from datetime import datetime, timedelta
from itertools import combinations_with_replacement

import pytest

from streammesh import Mesh, __version__
from tests.releases.release_code import HERE, PREVIOUS_RELEASE, PREVIOUS_VERSION, release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.library import waits_for

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

OLD, NEW = PREVIOUS_VERSION, __version__
#: The releases whose agents run in each phase. The clients have the first one.
PHASES = [[OLD], [OLD, NEW], [NEW], [NEW, OLD], [OLD]]
#: By run: the phases in which it opens and gets its answer.
PANELS = {f"panel-{a}{b}": (a, b) for a, b in combinations_with_replacement(range(len(PHASES)), 2)}
#: By run: the phases in which it opens, fails and refunds, and runs its last compensation.
SAGAS = {f"saga-{a}{b}{c}": (a, b, c) for a, b, c in combinations_with_replacement(range(len(PHASES)), 3)}
SCHEDULES = ("tick", "report")


def at(runs, stage, phase):
    return [id for id, phases in runs.items() if phases[stage] == phase]


class Deployment:
    def __init__(self, stack, folder, mesh):
        self.stack, self.mesh, self.ledger, self.agents = stack, mesh, folder / "ledger", {}
        self.environments = {OLD: unpack_release(PREVIOUS_RELEASE, folder / "release"), NEW: dict(os.environ)}
        self.ledger.touch()

    def launch(self, release, *words):
        environment = self.environments[release] | {"LEDGER": str(self.ledger)}
        process = self.stack.enter_context(subprocess.Popen(release_python(*words), env=environment))
        self.stack.callback(process.kill)
        return process

    def app(self, release, command, *ids):
        return self.launch(release, str(HERE / "rollout_app.py"), command, self.mesh.url, self.mesh.namespace, *ids)

    async def succeeds(self, process):
        assert await asyncio.to_thread(process.wait, 120) == 0

    async def change_to(self, releases):
        """Start the missing agents, and then stop the others one at a time."""
        for release in {*releases} - self.agents.keys():
            self.agents[release] = [self.app(release, name) for name in ("desk", "experts")]

        async def ready():
            pids = {int(agent.fields["pid"]) for agent in await self.mesh.agents() if agent.state == "ready"}
            return pids >= {process.pid for release in releases for process in self.agents[release]}

        await eventually(ready, 120)
        for release in self.agents.keys() - {*releases}:
            for process in self.agents.pop(release):
                process.terminate()
                await self.succeeds(process)

    async def replay_with(self, release):
        replay = ("-m", "streammesh", "-u", self.mesh.url, "-N", self.mesh.namespace, "run", "replay", "--state=open")
        for name in ("desk", "experts"):
            await self.succeeds(self.launch(release, *replay, f"--app=tests.releases.rollout_app:{name}"))

    def effects(self):
        return [tuple(json.loads(line)) for line in self.ledger.read_text().split("\n")[:-1]]

    def of(self, id):
        return [(what, release) for run, what, release in self.effects() if run == id]


async def work_through(deployment, phase):
    mesh, client = deployment.mesh, PHASES[phase][0]
    fired = {name: len(deployment.of(name)) for name in SCHEDULES}

    async def only_people_are_missing():
        asked = {question.text for question in await mesh.inbox.questions()}
        return all(id in asked and len(deployment.of(id)) == 3 for id in at(PANELS, 0, phase))

    await deployment.succeeds(deployment.app(client, "open", *at(PANELS, 0, phase), *at(SAGAS, 0, phase)))
    await eventually(only_people_are_missing, 120)
    for id in at(SAGAS, 0, phase):
        await waits_for(mesh.run(id), "packed")
    signals = [f"{id} packed" for id in at(SAGAS, 1, phase)] + [f"{id} returned" for id in at(SAGAS, 2, phase)]
    await deployment.succeeds(deployment.app(client, "continue", *at(PANELS, 1, phase), *signals))
    for id in at(PANELS, 1, phase):
        assert await mesh.run(id).result(120) == ["yes", {"legal": ["yes"], "risk": ["no"], "manager": ["yes"]}]
    for id in at(SAGAS, 2, phase):
        assert await mesh.run(id).result(120) == "compensated"
    for id in {*at(SAGAS, 1, phase)} - {*at(SAGAS, 2, phase)}:
        await waits_for(mesh.run(id), "returned")
    await eventually(lambda: all(len(deployment.of(name)) > count for name, count in fired.items()), 120)


@pytest.mark.parametrize("shards", [1, 3])
async def test_work_from_each_phase_finishes_once_in_each_later_phase(url, namespace, tmp_path, shards):
    async with Mesh.connect(url, namespace=namespace, shards=shards) as mesh:
        with ExitStack() as stack:
            deployment = Deployment(stack, tmp_path, mesh)
            for phase, releases in enumerate(PHASES):
                if releases == [NEW, OLD]:
                    await deployment.replay_with(OLD)
                await deployment.change_to(releases)
                await work_through(deployment, phase)
            for name in SCHEDULES:
                await (await mesh.schedule(name)).pause()

            async def is_idle():
                return not (await mesh.runs("open") or await mesh.tasks("open"))

            await eventually(is_idle, 120)
        assert await mesh.inbox.questions() == []
        records = {record.name: record for record in await mesh.list_schedules()}

    assert set(Counter(effect[:2] for effect in deployment.effects()).values()) == {1}
    for id, (opened, answered) in PANELS.items():
        phases = {"legal": opened, "risk": opened, "ask": opened, "answered": answered, "sign": answered}
        assert {what for what, release in deployment.of(id) if release in PHASES[phases[what]]} == {*phases}
    for id, (opened, failed, ended) in SAGAS.items():
        phases = {"reserve": opened, "charge": opened, "ship": failed, "refund": failed, "release": ended}
        assert [what for what, release in deployment.of(id) if release in PHASES[phases[what]]] == [*phases]
    for name in SCHEDULES:
        occurrences = sorted(datetime.fromisoformat(what) for what, _ in deployment.of(name))
        assert occurrences == [occurrences[0] + timedelta(seconds=n) for n in range(records[name].fired)]
        assert {release for _, release in deployment.of(name)} == {OLD, NEW}
