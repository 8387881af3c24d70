"""For generated graphs, `run_graph` has the result and the effects of `ainvoke`, with and without replays."""

from importlib import import_module

import pytest

from tests.integrations.both_ways import both_ways, effects
from tests.support.seeds import seeds

pytestmark = pytest.mark.full


@pytest.fixture
def graphs(dropped_runs):
    return import_module("tests.integrations.generated_graphs")


@pytest.mark.parametrize("seed", seeds(6, with_slow=200))
async def test_generated_graph_has_the_result_and_effects_of_ainvoke(mesh, graphs, seed):
    from streammesh.integrations.langgraph import run_graph

    def arguments():
        return {"digest": seed, "messages": [("user", "hello")]}, {"recursion_limit": 500}

    async def answer(interrupt):
        return graphs.answer_to(interrupt.value)

    effects.clear()
    expected = graphs.shown(await graphs.generate(seed, interrupts=False).ainvoke(*arguments()))
    expected_effects, graph = sorted(effects), graphs.generate(seed, interrupts=True)

    async def flow(run):
        return repr(await run_graph(run, graph, *arguments(), on_interrupt=answer))

    result = await both_ways(mesh, flow)
    assert sorted(effects) == expected_effects
    assert result == expected
