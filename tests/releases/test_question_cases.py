"""Questions with their cases, in a mesh that agents and clients of 0.7 share."""

import asyncio
import subprocess
from contextlib import asynccontextmanager

import pytest

from streammesh import Agent, Run
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.runs import claims_app
from tests.runs.test_question_cases import audit, roots, work
from tests.support.eventually import eventually
from tests.support.library import reaches


@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_questions_move_between_0_7_and_this_release(mesh, tmp_path):
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")

    @asynccontextmanager
    async def old_agent():
        with subprocess.Popen(release_python(claims_app.__file__, mesh.url, mesh.namespace), env=env) as old:
            try:
                yield
            finally:
                old.kill()
        for dead in await mesh.agents():
            await mesh.registry.evict(dead.id)

    async def old_client(*words):
        command = release_python("-m", "streammesh", "--url", mesh.url, "--namespace", mesh.namespace, *words)
        await asyncio.to_thread(subprocess.run, command, env=env, check=True)

    async def listed(*cases):
        async def are_listed():
            return sorted(question.root for question in await mesh.inbox.questions()) == sorted(cases)

        await eventually(are_listed, 120)
        for question in await mesh.inbox.questions():
            await reaches(mesh.run(question.run), "parked")

    newer = Agent("newer", gossip=False)

    @newer.workflow("case")
    async def case(run: Run, links: list[str]) -> str:
        return await run.ask("Pay?", options=claims_app.OPTIONS, data={"cents": 48_000, "options": ["none"]})

    with_data = await mesh.start("case", links=[], id="data")
    await work(mesh, newer)
    runs = {
        id: await mesh.start("case", links=links, id=id, headers={"tenant": id})
        for id, links in {"nested": ["child", "role"], "ended": ["role"], "shielded": ["shield", "role"]}.items()
    }
    async with old_agent():
        await listed("data", *runs)
    (question,) = await mesh.inbox.questions(header={"tenant": "nested"})
    assert (question.root, question.headers, question.data) == ("nested", {"tenant": "nested"}, None)

    # 0.7 leaves the question of a paused role behind.
    await mesh.run((await mesh.inbox.question("ended")).run).pause()
    await old_client("run", "terminate", "ended", "--yes")
    assert "ended" in await roots(mesh)
    await audit(mesh)
    await runs["shielded"].cancel()
    assert await roots(mesh) == ["data", "nested"]

    await old_client("inbox", "answer", "data", "deny")
    async with old_agent():
        assert await with_data.result(120) == "deny"
        # 0.7's repair can list the question before its case has handled the cancellation.
        await reaches(runs["shielded"], "parked")
        await listed("nested", "shielded")
    await audit(mesh)
    for id in ("nested", "shielded"):
        await mesh.inbox.answer(id, "pay")
    await work(mesh)
    assert [await runs[id].result(0) for id in ("nested", "shielded")] == ["pay", "pay"]
