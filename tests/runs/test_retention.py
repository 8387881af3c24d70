"""A finished run is kept for a week, unless its workflow or its start sets another retention."""

from __future__ import annotations

import pytest

from streammesh import Mesh, Run
from streammesh.errors import ConfigError
from tests.support.library import library, reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

DAY = 86_400


async def _left(mesh: Mesh, id: str) -> list[float]:
    """Seconds until the head and the journal of the run are gone."""
    return [await mesh.store.command("PTTL", key) / 1000 for key in (mesh.keys.run(id), mesh.keys.journal(id))]


async def test_start_retention_overrides_workflow_retention(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("usual")
    async def usual(run: Run) -> None: ...

    @agent.workflow("short", retention=3600)
    async def short(run: Run, renewed: bool = False) -> None:
        if not renewed:
            run.continue_as_new(renewed=True)

    @agent.workflow("waits", retention=3600)
    async def waits(run: Run) -> None:
        await run.signal("never")

    await serve(agent)
    kept = {
        "usual": (await mesh.start("usual", id="usual"), 7 * DAY),
        "declared": (await mesh.start("short", id="declared"), 3600),
        "given": (await mesh.start("short", id="given", retention=60), 60),
        "typed": (await mesh.start(short.with_options(id="typed", retention=90)), 90),
    }
    for id, (run, seconds) in kept.items():
        await run.result(10)
        assert await _left(mesh, id) == pytest.approx([seconds, seconds], abs=30), id
    ended = await mesh.start("waits", id="ended", retention=120)
    await reaches(ended, "parked")
    assert await _left(mesh, "ended") == [-0.001, -0.001]
    await ended.terminate()
    assert await _left(mesh, "ended") == pytest.approx([120, 120], abs=30)


async def test_invalid_retention_raises_config_error(mesh: Mesh) -> None:
    with pytest.raises(ConfigError, match="invalid retention='1h'"):
        await mesh.start("usual", retention="1h")  # type: ignore[call-overload]
