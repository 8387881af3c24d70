"""Each callback in the tables of docs/reference/llm-agents.md."""

from importlib import import_module

import pytest

from tests.integrations.both_ways import both_ways, documented_callbacks, effects, places

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]
MODULES = {"Pydantic AI": "pydantic_ai_callbacks", "OpenAI Agents": "openai_callbacks"}
ROWS = [(framework, *row) for framework in MODULES for row in documented_callbacks(framework)]


@pytest.mark.parametrize("framework", MODULES)
def test_the_guide_lists_every_tested_callback(framework):
    agents = import_module(f"tests.integrations.{MODULES[framework]}").AGENTS
    assert [callback for callback, _ in documented_callbacks(framework)] == [*agents]


@pytest.mark.parametrize(("framework", "callback", "place"), ROWS)
async def test_callback_runs_where_documented_and_replays_change_nothing(mesh, framework, callback, place):
    module = import_module(f"tests.integrations.{MODULES[framework]}")
    state = (await both_ways(mesh, module.workflow_for(callback), module.worker))["state"]
    assert places == {place}
    assert bool(state["notes"]) == (place != "task")
    if place == "step":
        assert state["notes"] == [*range(1, effects.count("probe") + 1)]
    if "durable agent" in callback:
        assert state["notes"] == [11, 22], "the function must not be tried as a step first"
