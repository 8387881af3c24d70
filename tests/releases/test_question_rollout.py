"""Agents and clients of 0.7 open, close and ask again, and this release's inbox stays complete."""

import asyncio
import subprocess

import pytest

from streammesh.errors import InvalidPayload
from streammesh.inspection.runs.answer_verdict import asked_again
from tests.releases import questions_app
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.runs.test_question_cases import audit, work
from tests.runs.test_question_index import runs_read
from tests.web.test_pages import parked


@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_questions_of_0_7_are_listed_validated_and_corrected(mesh, tmp_path):
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")

    async def legal():
        return sorted(question.id for question in await mesh.inbox.questions("legal"))

    for id, team in {"new": "legal", "closed": "legal", "other": "sales"}.items():
        await mesh.start("pay", team=team, id=id)
    await work(mesh, questions_app.agent)
    await mesh.inbox.answer("new", {"amount": 13})
    await work(mesh, questions_app.agent)

    with subprocess.Popen(release_python(questions_app.__file__, mesh.url, mesh.namespace), env=env) as old:
        try:
            await mesh.start("pay", team="legal", id="old")
            await parked(mesh, "old", "ask.0")
            words = ("-m", "streammesh", "-u", mesh.url, "-N", mesh.namespace, "inbox", "answer", "closed", "amount:=1")
            await asyncio.to_thread(subprocess.run, release_python(*words), env=env, check=True)
            assert await legal() == ["new/ask.1", "old/ask.0"]
            first = await mesh.inbox.question("old")
            with pytest.raises(InvalidPayload, match="amount: expected a value with maximum 500"):
                await mesh.inbox.answer(first, {"amount": 900})
            await mesh.inbox.answer(first, {"amount": 13})
            await parked(mesh, "old", "ask.1")
            assert asked_again(await mesh.run("old").head(), first.path, first.asked_ms) == "old/ask.1"
            await mesh.inbox.answer("new", {"amount": 2})
            assert await mesh.run("new").result(60) == 2
        finally:
            old.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)
    for _ in range(2):
        await audit(mesh)
    assert (await legal(), await runs_read(mesh, "legal")) == (["old/ask.1"], 1)
    await mesh.inbox.answer("old", {"amount": 3})
    await work(mesh, questions_app.agent)
    assert await mesh.run("old").result(0) == 3
