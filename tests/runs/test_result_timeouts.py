"""The timeout of a wait for a run explains why the run has not started."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import ResultTimeout
from tests.support.serving import Serve


async def test_a_timeout_says_that_no_agent_offers_the_workflow(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("documents")

    @agent.workflow("process")
    async def process(run: Run) -> None: ...

    await serve(agent)
    with pytest.raises(ResultTimeout, match=r"no live agent offers the workflow proces \(did you mean process\?\)"):
        await (await mesh.start("proces")).result(0)
