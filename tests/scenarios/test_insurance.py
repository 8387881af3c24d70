"""A whole panel survives `kill -9`, a changed prompt and the erasure of one tenant."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.data_scan import places_with
from tests.support.eventually import eventually


@pytest.mark.costly
@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)
async def test_a_panel_survives_a_crash_a_changed_prompt_and_an_erasure(mesh, tmp_path):
    log = tmp_path / "log"
    log.touch()

    @contextmanager
    def release(prompt):
        command = [sys.executable, "-m", "tests.scenarios.insurance_app", mesh.url, mesh.namespace, prompt, str(log)]
        with subprocess.Popen(command) as process:
            try:
                yield
            finally:
                process.kill()

    async def start(name, tenant, euros):
        return await mesh.start("claim", name=name, euros=euros, headers={"tenant": tenant})

    async def only_the_person_is_missing(count):
        experts = await mesh.runs("succeeded", workflow="streammesh.expert.votes.default", header={"tenant": "acme"})
        return experts and await mesh.inbox.count() == count and not await mesh.runs("running")

    with release("old"):
        vetoed = await start("large-claim", "globex", 5000)
        assert await vetoed.result(60) == "deny"
        kept, erased = await start("kept-claim", "acme", 10), await start("erased-claim", "globex", 10)
        await eventually(lambda: only_the_person_is_missing(2))

    [question] = await mesh.inbox.questions(header={"tenant": "acme"})
    assert (question.root, question.data) == (kept.id, {"name": "kept-claim", "euros": 10})
    await mesh.inbox.answer(kept.id, "pay", by="ada")

    async def is_stuck():
        return (await kept.head()).state == "stuck"

    with release("new"):
        await eventually(is_stuck)
        assert "--accept-changes" in (await kept.head()).fields["error"]
        await mesh.erase(header={"tenant": "globex"})
        await kept.resume(accept_changes=True)
        assert await kept.result(60) == "pay"

    lines = log.read_text().splitlines()
    assert [line for line in lines if "kept" in line] == ["old kept-claim", "model kept-claim", "pay kept-claim"]
    assert "deny large-claim" in lines
    assert await mesh.inbox.count() == 0
    for marker in ("large-claim", "erased-claim", "globex", erased.id):
        assert not await places_with(marker, mesh)
