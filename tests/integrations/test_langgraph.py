"""The recipe in docs/integrations/langgraph.md survives crashes."""

from pathlib import Path

import pytest

from streammesh import Mesh
from tests.integrations.kills import results_despite_kills

pytestmark = pytest.mark.full


async def test_no_journaled_node_is_repeated_after_a_kill(mesh: Mesh, tmp_path: Path) -> None:
    results = await results_despite_kills(mesh, "tests.integrations.langgraph_counter:agent", tmp_path / "calls")
    assert results == [[n * n for n in range(36)]] * 10
