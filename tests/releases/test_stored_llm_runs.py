"""Main finishes the Pydantic AI and OpenAI Agents runs that a release left open, and repeats no recorded call."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from streammesh import Mesh
from tests.releases.release_code import HERE
from tests.releases.stored_meshes import restore
from tests.support.serving import serving

pytestmark = [
    pytest.mark.full,
    pytest.mark.every_case,
    pytest.mark.filterwarnings("ignore:Unclosed <MemoryObject:ResourceWarning"),
]


@pytest.fixture(params=sorted(path.stem for path in (HERE / "llm_runs").glob("*.json")), autouse=True)
def _recorded_mesh(request: pytest.FixtureRequest, url: str) -> Iterator[None]:
    restore(request.param, url, folder="llm_runs")
    yield
    # Pydantic AI's streams are freed with the run. Free them while this module's warning filter applies.
    gc.collect()


async def test_pydantic_ai_run_started_by_an_earlier_release_finishes_without_repeating_calls(url: str) -> None:
    from tests.integrations import pydantic_ai_apps

    async with Mesh.connect(url, namespace="pydantic-ai") as mesh, serving(mesh, pydantic_ai_apps.refunds()):
        run = mesh.run("ticket")
        recorded = len(await run.history())
        [question] = await mesh.inbox.questions("finance")
        await mesh.inbox.answer(question.id, "approve")
        result = await run.result(60)
        new_steps = [record["name"] for record in (await run.history())[recorded:] if record["what"] == "step"]
    assert result == '{"number":1,"shipped":"2026-01-01"} | {"number":2,"shipped":"2026-01-02"} | refunded 2'
    assert new_steps == ["tool.refund", "model.request"]


async def test_openai_agents_run_started_by_an_earlier_release_finishes_without_repeating_calls(url: str) -> None:
    from tests.integrations import openai_support

    openai_support.ran.clear()
    provider = openai_support.Provider(openai_support.TICKET[-1:])
    agent = openai_support.worker(openai_support.support_agents(), provider, approvals_to="finance")
    async with Mesh.connect(url, namespace="openai-agents") as mesh, serving(mesh, agent):
        for question in await mesh.inbox.questions("finance"):
            await mesh.inbox.answer(question.id, "reject" if "900" in question.text else "approve")
        assert await mesh.run("ticket").result(60) == [{"refunded": True}, "Billing", 30]
    assert (len(provider.requests), openai_support.ran) == (1, ["refund 5"])
