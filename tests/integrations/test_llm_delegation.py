"""A workflow as the tool of an agent, in all LLM adapters."""

import pytest

from streammesh import Agent, Run, remote_workflow
from streammesh.errors import RunFailed
from streammesh.testing import run_until_idle
from tests.integrations.both_ways import both_ways, effects

pytestmark = pytest.mark.full


def laboratory(outages=0):
    lab = Agent("lab")

    async def search():
        effects.append("search")

    async def summarize():
        effects.append("summarize")
        if effects.count("summarize") <= outages:
            raise OSError("no credit")

    @lab.workflow("research", version=2)
    async def research(run: Run, id: str, customer: str = "") -> str:
        await run.step(search)
        await run.step(summarize)
        return f"found {id} {customer}".strip()

    effects.clear()
    return lab, research


@remote_workflow("research", version=2)
def research(id: str, customer: str = "") -> str: ...


async def ask(mesh, framework, tool, lab):
    lab.workflow("manage")(framework.flow([[("research", {"id": "7"})]], [tool]))
    handle = await mesh.start("manage")
    await run_until_idle(mesh, lab)
    return handle


@pytest.mark.parametrize("form", ["declared", "remote", "with options"])
async def test_workflow_runs_as_a_child_after_the_model_has_corrected_its_arguments(mesh, framework, form):
    lab, declared = laboratory()
    workflow = {"declared": declared, "remote": research, "with options": research.with_options(close="cancel")}[form]
    tool = framework.as_tool(workflow, bind={"customer": lambda ctx: framework.state(ctx).customer})
    result = await both_ways(mesh, framework.flow([[("research", {})], [("research", {"id": "7"})]], [tool]), lab)
    assert result["output"].endswith("found 7 ada")
    assert effects == ["search", "summarize"]


async def test_failed_child_fails_the_run_and_a_retry_resumes_it(mesh, framework, replayed):
    lab, _ = laboratory(outages=1)
    handle = await ask(mesh, framework, framework.as_tool(research), lab)
    with pytest.raises(RunFailed, match="no credit"):
        await handle.result(30)
    await handle.retry()
    await run_until_idle(mesh, lab)
    assert (await handle.result(30))["output"] == "found 7"
    assert effects == ["search", "summarize", "summarize"]


@pytest.mark.parametrize("framework", ["openai_agents"], indirect=True)
async def test_failure_error_function_tells_the_model_about_a_failed_child(mesh, framework):
    tool = framework.as_tool(research, failure_error_function=lambda ctx, error: type(error).__name__)
    handle = await ask(mesh, framework, tool, laboratory(outages=1)[0])
    assert (await handle.result(30))["output"] == "StepFailed"
