"""NumPy numbers and arrays in a handler's result arrive as JSON numbers and lists."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from streammesh import Agent, Mesh
from streammesh.errors import InvalidPayload
from streammesh.handlers.results import Unfit, written_result
from streammesh.serialization import codec
from streammesh.testing import working


@dataclass
class Match:
    score: float
    vector: list[float]


async def test_numpy_results_of_task_and_batch_handlers_arrive_as_floats_and_lists(mesh: Mesh) -> None:
    agent = Agent("models")

    @agent.capability("search")
    def search() -> Match:
        return Match(np.float32(0.5), np.array([1, 0.25], dtype=np.float16))

    @agent.batch("embed", size=2, wait=10)
    def embed(texts: list[dict[str, Any]]) -> Any:
        return np.array([[len(item["text"]), 0.5] for item in texts], dtype=np.float32)

    async with working(mesh, agent):
        assert await mesh.call(search) == Match(0.5, [1.0, 0.25])
        tasks = [await mesh.enqueue("embed", text=text) for text in ("a", "abc")]
        assert [await task.result(20) for task in tasks] == [[1.0, 0.5], [3.0, 0.5]]


@pytest.mark.parametrize(
    "value", [np.array([1, np.nan], dtype=np.float32), np.array(["2026-01-01"], dtype="datetime64[ns]"), np.array([1j])]
)
def test_values_without_a_json_form_are_rejected(value: Any) -> None:
    with pytest.raises(Unfit):
        written_result(lambda: None, {"values": value})


def test_array_in_a_payload_raises_with_a_tolist_hint() -> None:
    with pytest.raises(InvalidPayload, match="tolist"):
        codec.encode({"vector": np.zeros(2)})
