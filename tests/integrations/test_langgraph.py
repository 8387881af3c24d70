"""The recipe in docs/integrations/langgraph.md survives crashes."""

from pathlib import Path

import pytest

from streammesh import Mesh
from tests.integrations.kills import results_despite_kills

pytestmark = pytest.mark.full


async def test_completed_graph_nodes_do_not_run_again_after_the_agent_is_killed(mesh: Mesh, tmp_path: Path) -> None:
    results = await results_despite_kills(mesh, "tests.integrations.langgraph_counter:agent", tmp_path / "calls")
    assert results == [[n * n for n in range(36)]] * 10
