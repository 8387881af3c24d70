"""The input that a library step records for the console."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import pytest

from streammesh import Mesh, Run
from streammesh.errors import RunFailed, StepFailed
from streammesh.runs.shown_input import MAX_SHOWN_BYTES, shortened
from streammesh.serialization import codec
from tests.runs.test_library_support import agent_with, one
from tests.support.serving import Serve


async def test_input_is_built_once_and_survives_replays_and_a_retry(mesh: Mesh, serve: Serve) -> None:
    built, outages = [], [OSError("down")]

    def prompt() -> Any:
        built.append(1)
        return {"text": "x" * 20_000, "result": 1}

    async def flaky() -> None:
        if outages:
            raise outages.pop()

    async def job(run: Run) -> None:
        failures = []
        try:
            await run.library_step("flaky", flaky, retry_key="a", shown_input=lambda: "first")
        except StepFailed as failure:
            failures.append(failure)
        await run.library_step("request", one, retry_key="b", shown_input=prompt)
        await run.library_step("not_json", one, retry_key="c", shown_input=object)
        if failures:
            raise failures[0]

    await serve(agent_with(job))
    handle = await mesh.start("job")
    with suppress(RunFailed):
        await handle.result(20)
    assert await handle.retry() == "ok"
    await handle.result(20)
    assert built == [1]
    steps = [record for record in await handle.history() if "step" in (record["what"], record.get("was"))]
    assert [record.get("shown") for record in steps] == ["first", prompt(), None] * 2
    stubs = map(json.loads, await mesh.store.command("LRANGE", mesh.keys.journal(handle.id), 0, -1))
    assert [stub["name"] for stub in stubs if "large" in stub] == ["request"] * 2


@pytest.mark.parametrize(("count", "length"), [(1, 5_000_000), (3, 90_000), (200, 5_000), (50_000, 10)])
def test_large_input_is_bounded_and_marked_as_incomplete(count: int, length: int) -> None:
    for item in ("x" * length, "🙂" * length, b"x" * length):
        body = codec.encode(shortened({"parts": [item] * count}))
        assert len(body) <= MAX_SHOWN_BYTES
        assert b"not recorded" in body
