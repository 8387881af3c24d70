"""For generated arguments, the current code records the same digests and raises the same errors as release 0.4."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

import streammesh
from streammesh import Agent, Mesh, Run
from streammesh.errors import PayloadError
from streammesh.testing import working
from tests.releases.generated_values import Holder, Values
from tests.releases.keys_app import DIGESTS
from tests.releases.release_code import ROOT, release_python, unpack_release
from tests.support.seeds import seeds

CASES = 60
SHARED_ROW = {"score": 0.5, "note": None}
agent = Agent("digests", gossip=False)


@agent.capability("ignore")
async def ignore(**fields) -> None:
    pass


@agent.workflow("ignore")
async def ignore_input(run: Run, **fields) -> None:
    pass


async def look(*args, **kwargs) -> None:
    pass


@agent.workflow("generated")
async def generated(run: Run, seed: int) -> list[str]:
    values, errors = Values(seed), []
    value, wrap, by_name = values.value(), values.wrapper(), values.random() < 0.3
    for turn in range(8):
        await (run.step(look, value=wrap(value)) if by_name else run.step(look, wrap(value), turn))
        if turn % 4 == 0:
            send = values.choice([run.call, run.call, run.child])
            try:
                await send("ignore", values.payload(value), headers=values.choice([None, {"tenant": "a"}]))
            except PayloadError as error:
                errors.append(f"{turn} {type(error).__name__}")
        value = values.changed(value)
    return errors


@agent.workflow("special")
async def special(run: Run) -> None:
    rows = [{"score": n / 2, "note": None} for n in range(10_001)]
    await run.step(look, [*rows[:9], SHARED_ROW])
    # An object with this many parts is compared only if they were read before.
    await run.step(look, Holder(rows))
    await run.step(look, rows, Holder([*rows]))
    payload = {"rows": rows[:20], "n": 1}
    call = asyncio.create_task(run.call("ignore", payload, to="digests"))
    await asyncio.sleep(0)
    payload["rows"].pop()
    await call


async def record(url, namespace, batch):
    found = {"package": streammesh.__file__}
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        cases = range(int(batch) * CASES, (int(batch) + 1) * CASES)
        for workflow, input in [*(("generated", {"seed": seed}) for seed in cases), ("special", {})]:
            run = await mesh.start(workflow, input)
            found[f"{input} errors"] = await run.result(120)
            for command in await run.history():
                if "args" in command:
                    found[f"{input} {command['path']}"] = {name: command.get(name) for name in (*DIGESTS, "bytes")}
    json.dump(found, sys.stdout)


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("batch", seeds(1, with_slow=10))
def test_generated_arguments_have_the_digests_of_release_0_4(url, namespace, tmp_path, batch):
    def recorded(name, env):
        command = release_python(__file__, url, f"{namespace}-{name}", str(batch))
        return json.loads(subprocess.check_output(command, env=env, timeout=250))

    old = recorded("old", unpack_release("2e11b89d", tmp_path / "release"))
    new = recorded("new", {**os.environ, "PYTHONPATH": str(ROOT)})
    assert old.pop("package") != new.pop("package")
    assert {name: (old.get(name), new.get(name)) for name in old | new if old.get(name) != new.get(name)} == {}
    assert len(old) > 10 * CASES


if __name__ == "__main__":
    asyncio.run(record(*sys.argv[1:]))
