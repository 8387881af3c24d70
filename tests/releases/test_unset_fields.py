"""Release 0.7 knows no unset fields. Its work gets along with calls that name them."""

import asyncio
import subprocess
import sys

import pytest
from pydantic import BaseModel

from streammesh import Agent, Mesh, Run, TaskContext, __version__, idempotency_key, sync
from streammesh.testing import run_until_idle
from tests.releases.release_code import release_python, unpack_release

agent = Agent("profiles", gossip=False)


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


PATCH = Patch(name="Ada")


@agent.capability("update", retries=0)
async def update(ctx: TaskContext, patch: Patch, fails_on: str = "") -> list[str]:
    assert "~unset" not in ctx.headers
    if fails_on == __version__:
        raise OSError(idempotency_key())
    return [idempotency_key(), *sorted(patch.model_fields_set)]


@agent.workflow("edit")
async def edit(run: Run, patch: Patch, fails_on: str = "") -> list[str]:
    return await run.call(update, patch, fails_on)


@agent.workflow("review")
async def review(run: Run, fails_on: str = "", child_fails_on: str = "") -> list[list[str]]:
    first = [await run.call(update, PATCH, fails_on), await run.child(edit, PATCH, child_fails_on)]
    await run.signal("approved")
    return [*first, await run.call(update, PATCH)]


async def old_release(url, namespace):
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.enqueue(update.with_options(id="old-task"), PATCH)
        await mesh.start(edit.with_options(id="old-run"), PATCH)
        await mesh.start(review.with_options(id="open"))
        await mesh.start(review.with_options(id="failed"), fails_on=__version__)
        await mesh.start(review.with_options(id="failed-child"), child_fails_on=__version__)
        await run_until_idle(mesh, agent)


@pytest.mark.costly
@pytest.mark.full
async def test_work_crosses_the_upgrade(mesh, tmp_path):
    command, env = release_python(__file__, mesh.url, mesh.namespace), unpack_release("c2b8cee7", tmp_path / "release")
    await asyncio.to_thread(subprocess.run, command, env=env, check=True, timeout=120)

    assert not (await mesh.enqueue(update.with_options(id="old-task"), PATCH)).created
    assert not (await mesh.start(edit.with_options(id="old-run"), PATCH)).created
    with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
        assert not (await asyncio.to_thread(client.enqueue, update.with_options(id="old-task"), PATCH)).created

    failed = [mesh.run("failed"), mesh.run("failed-child")]
    errors = [(await run.head()).fields["error"] for run in failed]
    for run in failed:
        await run.retry()
    for run in (mesh.run("open"), *failed):
        await run.signal("approved")
    await run_until_idle(mesh, agent)
    assert [fields for _, *fields in await mesh.run("open").result(1)] == [["email", "name"]] * 2 + [["name"]]
    for step, run in enumerate(failed):
        assert (await run.result(1))[step][0] in errors[step]


if __name__ == "__main__":
    asyncio.run(old_release(*sys.argv[1:]))
