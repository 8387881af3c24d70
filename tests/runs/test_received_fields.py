"""A model field that a run has received, and that only one release knows, is no mismatch."""

import pytest
from pydantic import create_model

from streammesh import Agent, Run
from streammesh.testing import assert_replays, run_until_idle

Old = create_model("Audio", path=(str, ...), rate=(int, 0))
New = create_model("Audio", path=(str, ...), rate=(int, 0), format=(str, ""), title=(str, ""))


def upload(**arguments):
    pass


CALLS = {
    "task": lambda run, audio: run.call("upload", audio=audio),
    "long": lambda run, audio: run.call("upload", audio=[audio] * 20),
    "child": lambda run, audio: run.child("store", audio=audio),
    "step": lambda run, audio: run.step(upload, audio=audio, to="bucket"),
}


def release(kind, call, **changes):
    agent = Agent("media")

    @agent.capability("upload")
    async def upload_task(audio) -> None: ...

    @agent.workflow("store")
    async def store(run: Run, audio) -> None: ...

    @agent.workflow("pipeline")
    async def pipeline(run: Run) -> None:
        await CALLS[call](run, (await run.signal("extracted", as_type=kind)).model_copy(update=changes))
        await run.signal("transcribed")

    return agent


async def history_of(mesh, agent, **received):
    run = await mesh.start("pipeline", signals=[("extracted", {"path": "a.mp3", "rate": 44, **received})])
    await run.signal("unrelated", {"title": "Live"})
    await run_until_idle(mesh, agent)
    return await run.history()


def matches(agent, history):
    try:
        assert_replays(agent, history, allow_drop=["format", "title", "unrelated"])
    except pytest.fail.Exception as error:
        assert "the journal has" in str(error)  # noqa: PT017
        return False
    return True


@pytest.mark.leaves_work
@pytest.mark.every_case
@pytest.mark.parametrize("call", CALLS)
async def test_only_a_field_that_the_run_passes_on_may_come_and_go(mesh, call):
    before = await history_of(mesh, release(Old, call), format="wav")
    after = await history_of(mesh, release(New, call), format="wav")
    assert matches(release(New, call), before)
    assert matches(release(Old, call), after)

    for change in ({"rate": 48}, {"rate": 0}, {"path": "b.mp3"}, {"title": "Live"}, {"format": "ogg"}):
        assert not matches(release(New, call, **change), before), change
        assert not matches(release(New, call, **change), after), change
    assert not matches(release(Old, call, rate=48), after)
    assert not matches(release(Old, call), await history_of(mesh, release(New, call, title="Live"), format="wav"))
