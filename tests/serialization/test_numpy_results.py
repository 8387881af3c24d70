"""NumPy numbers and arrays arrive as JSON numbers and lists."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
import pydantic
import pytest

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.errors import InvalidPayload
from streammesh.handlers.results import Unfit, written_result
from streammesh.runs.engine import input_digest
from streammesh.runs.engine.call_digest import payload_digest
from streammesh.serialization import codec
from streammesh.testing import working
from tests.support.eventually import eventually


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
    with pytest.raises(InvalidPayload, match="values"):
        codec.encode({"values": value})


async def test_numpy_values_pass_through_payloads_chunks_topics_and_steps(mesh: Mesh) -> None:
    agent, received = Agent("models"), []
    mesh.testing_hooks.replays_every_step = True

    def match() -> Match:
        return Match(np.float32(0.5), np.array([1, 0.25], dtype=np.float32))

    @agent.topic("matches")
    @agent.capability("store")
    def store(ctx: TaskContext, found: Match) -> None:
        ctx.emit({"row": np.eye(2, dtype=np.float16)[0], "label": None})
        received.append(found)

    @agent.workflow("child")
    async def child(run: Run, vector: list[float]) -> list[float]:
        return vector

    @agent.workflow("search")
    async def search(run: Run, vector: list[float]) -> list[Any]:
        assert await run.step(match) == Match(0.5, [1.0, 0.25])
        await run.call(store, match())
        return [await run.step(lambda: np.arange(2)), await run.child(child, np.array(vector))]

    async with working(mesh, agent):
        task = await mesh.enqueue(store, match())
        assert [chunk.value async for chunk in task.stream()] == [{"row": [1.0, 0.0], "label": None}]
        await mesh.publish("matches", {"found": match()})
        assert await (await mesh.start(search, np.ones(1, np.float32))).result(30) == [[0, 1], [1.0]]
        await eventually(lambda: received == [Match(0.5, [1.0, 0.25])] * 3)


async def test_a_compensation_gets_the_array_as_it_was_at_its_registration(mesh: Mesh) -> None:
    agent, removed = Agent("models"), []

    @agent.capability("remove")
    def remove(ids: list[int]) -> None:
        removed.append(ids)

    @agent.workflow("index")
    async def index(run: Run) -> None:
        ids = np.arange(2)
        with suppress(LookupError):
            async with run.saga() as saga:
                saga.undo("remove", ids=ids)
                ids += 2
                raise LookupError

    async with working(mesh, agent):
        await (await mesh.start(index)).result(30)
    assert removed == [[0, 1]]


def digests(values):
    return {**payload_digest(values), **input_digest.given_to_child(values)}


def test_an_array_has_the_digests_of_its_list() -> None:
    assert digests({"id": 7, "found": Match(0.5, np.ones(2))}) == digests({"id": 7, "found": Match(0.5, [1.0, 1.0])})


def test_a_model_that_serializes_its_array_keeps_the_digests_of_release_0_5() -> None:
    as_text = pydantic.PlainSerializer(lambda array: array.tobytes().hex())
    from_text = pydantic.PlainValidator(lambda text: np.frombuffer(bytes.fromhex(text)))
    model = pydantic.create_model("Row", id=int, vector=Annotated[Any, from_text, as_text], label=(str, ""))
    assert digests({"row": model(id=7, vector=np.ones(2).tobytes().hex())}) == {
        "args": "CBeeM4TqkieLDXPR17w2pU",
        "parts": "dc5ecaade208a29d4f",
        "digest": "c9a788",
    }
