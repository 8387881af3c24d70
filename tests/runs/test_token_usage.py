"""A run's token usage equals what its provider has billed, wherever and however the run is stored."""

from __future__ import annotations

import json
import random
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh, TokenUsage
from streammesh.client.storage_url import open_storage
from streammesh.errors import RunNotFound
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.runs.model_steps import output_of, reply_of
from streammesh.runs.token_usage import usage_of
from streammesh.sync import Mesh as SyncMesh
from tests.cli.conftest import Cli
from tests.releases.release_code import release_python, unpack_release
from tests.support.archived_runs import LARGE, move_to_archive
from tests.support.billed_models import billing_agent, openai_response, pydantic_response, retry_until_done
from tests.support.seeds import seeds

FORMS = ("pydantic", "streamed", "openai", "tool", "tool with state")
USAGE = {"input_tokens": 5, "output_tokens": 1}


async def usage_everywhere(mesh: Mesh, id: str) -> TokenUsage:
    usage = await mesh.run(id).usage()
    for full in (False, True):
        seen = await RunHistory(mesh.store, mesh.keys).read(id, full=full)
        assert (seen.usage.total, seen.usage.uncounted) == (usage, 0)
    return usage


@pytest.mark.parametrize("seed", seeds(6))
async def test_usage_equals_the_bill_after_retries_a_fork_and_archiving(mesh: Mesh, tmp_path: Path, seed: int) -> None:
    choose, bill = random.Random(seed).choice, Counter[str]()
    requests = [
        [choose(FORMS), choose([1, 20_000]), choose(["outage", "invalid"]), choose([0, 0, 1, 2])] for _ in range(7)
    ]
    requests[3][:2] = FORMS[seed % len(FORMS)], LARGE
    await mesh.start("chat", requests=requests, id="first")
    await retry_until_done(mesh, agent := billing_agent(bill), "first")
    first = await usage_everywhere(mesh, "first")
    assert first == TokenUsage(**bill)
    seen = await RunHistory(mesh.store, mesh.keys).read("first")
    assert sum((step.usage for step in (*seen.steps, *seen.replaced)), TokenUsage()) == first

    mesh.store.external = open_storage(tmp_path.as_uri(), mesh.namespace)
    await move_to_archive(mesh, "first")
    assert await usage_everywhere(mesh, "first") == first
    await mesh.run("first").fork(choose([step.path for step in seen.steps if step.path]), id="second")
    await retry_until_done(mesh, agent, "second")
    assert first + await usage_everywhere(mesh, "second") == TokenUsage(**bill) != first


@pytest.mark.costly
@pytest.mark.full
def test_retried_run_of_release_0_3_with_a_large_response_is_counted(url: str, namespace: str, tmp_path: Path) -> None:
    requests = [["openai", 1, "outage", 2], ["pydantic", LARGE, "", 0], ["openai", 1, "", 0]]
    command = release_python("-m", "tests.support.billed_models", url, namespace, json.dumps(requests))
    bill = json.loads(subprocess.check_output(command, env=unpack_release("a1d1212c", tmp_path / "old"), timeout=100))
    with SyncMesh.connect(url, namespace=namespace) as mesh:
        assert mesh.run("chat-1").usage() == TokenUsage(**bill) == TokenUsage(3, 303, 6)
        with pytest.raises(RunNotFound):
            mesh.run("missing").usage()
    cli = Cli(url, namespace)
    shown = cli.ok("run", "show", "chat-1").out
    assert ("at least 206 (202 input, 4 output)" in shown, "105 tokens: x\n" in shown) == (True, True)
    assert cli.ok("run", "show", "chat-1", "--json").json["usage"]["complete"] is False
    full = cli.ok("run", "show", "chat-1", "--json", "--full").json
    assert full["usage"] == {**bill, "total_tokens": 309, "complete": True}


def test_rejected_responses_and_failed_tools_count_but_a_plain_step_does_not() -> None:
    response = pydantic_response("hi", USAGE) | {"failed_attempts": [{"usage": USAGE}, {"usage": None}]}
    step = {"what": "step", "path": "support:model.0", "name": "model"}
    assert usage_of(step | {"result": response}) == TokenUsage(1, 10, 2)
    assert usage_of(step | {"name": "tool.a", "error": "no", "data": {"tokens": USAGE}}) == TokenUsage(0, 5, 1)
    assert not usage_of(step | {"path": "0.1:model.0", "result": response})


def test_response_of_an_unexpected_shape_is_still_readable() -> None:
    rng = random.Random(0)

    def damaged(value: Any) -> Any:
        if rng.random() < 0.08:
            return rng.choice([None, -1, 1.5, "text", [], {}, [None], True])
        if isinstance(value, dict):
            return {name: damaged(item) for name, item in value.items() if rng.random() > 0.05}
        return [*map(damaged, value)] if isinstance(value, list) else value

    responses = [
        pydantic_response("hi", USAGE, {"part_kind": "tool-call", "tool_name": "a", "args": "{"}),
        {"$result": openai_response("hi", USAGE, {"type": "function_call", "name": "a"}), "tokens": USAGE},
    ]
    for response in responses * 500:
        record = {"what": "step", "path": "support:model.0", "name": "model", "result": damaged(response)}
        assert 0 <= usage_of(record).total_tokens <= 12
        assert (reply := reply_of(record)) is None or (reply.summary and output_of(record))
