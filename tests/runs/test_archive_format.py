"""Runs are written and read in pieces, and first lines are read without their results."""

from __future__ import annotations

import asyncio
import json
import random
import re
from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streammesh import Agent, Mesh, Run
from streammesh.client.storage_url import open_storage
from streammesh.errors import InvalidPayload
from streammesh.runs.archive.file_format import read_head, read_heads
from streammesh.runs.archive.line_reader import LineReader
from streammesh.runs.archive.run_writer import RunLines
from streammesh.store.storage import value_chunks
from tests.support.run_lines import parse_runs
from tests.support.serving import Serve

TRICKY = st.lists(st.sampled_from(['"', "\\", ',"result":"', "é", "\n", "x"]), max_size=8).map("".join)


def first_line(id: str, **fields: str) -> bytes:
    return json.dumps({"run": id, "life": "a1", "records": 1, "head": fields}, separators=(",", ":")).encode() + b"\n"


@given(TRICKY, TRICKY, TRICKY, st.integers(1, 20))
def test_line_reader_skips_the_result_string_correctly_for_any_read_block_size(
    before: str, result: str, after: str, size: int
) -> None:
    data = first_line("r", before=before, result=result, after=after) + b"next"

    async def blocks() -> AsyncIterator[bytes]:
        for at in range(0, len(data), size):
            yield data[at : at + size]

    async def lines() -> list[str]:
        reader = LineReader(blocks())
        return [await reader.line(re.compile(rb'[{,]"result":"')), await reader.line(), await reader.line()]

    assert asyncio.run(lines()) == [first_line("r", before=before, result="", after=after).decode(), "next", ""]


async def test_read_heads_returns_the_header_of_every_archived_run_and_reports_damaged_files(storage_url: str) -> None:
    storage, ids = open_storage(storage_url, "mesh"), [f"run-{n}" for n in range(20)]
    for id in ids:
        await storage.put(f"runs/{id}/a1-0000.jsonl", first_line(id, result="1", state="succeeded") + b"not read")
    await storage.put("runs/cut/a1-0000.jsonl", first_line("cut", result="x" * 50)[:-20])

    damaged: list[str] = []
    heads = [first.head async for first in read_heads(storage, on_damaged=lambda key, _: damaged.append(key))]
    assert {head.id: head.fields for head in heads} == {id: {"state": "succeeded"} for id in ids}
    assert damaged == ["runs/cut/a1-0000.jsonl"]
    assert [first.head.id async for first in read_heads(storage, lambda key: "/run-7/" in key)] == ["run-7"]
    assert await read_head(storage, "runs/unknown/a1-0000.jsonl") is None
    with pytest.raises(InvalidPayload, match="is damaged"):
        [first async for first in read_heads(storage)]


@pytest.mark.parametrize("compressible", [True, False])
async def test_large_value_is_archived_intact_even_if_chunk_boundaries_split_characters(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, compressible: bool
) -> None:
    monkeypatch.setattr(value_chunks, "CHUNK_BYTES", 4099)
    characters, agent = '"\\\né€😀\u2028x', Agent("echo")
    text = characters * 70_000 if compressible else "".join(random.Random(1).choices(characters, k=560_000))

    @agent.workflow("echo")
    async def echo(run: Run, text: str) -> str:
        return text

    await serve(agent)
    await (await mesh.start("echo", id="r", text=text)).result(30)
    run = await mesh.journal.streamed(await mesh.journal.head("r"), "r")
    data = b"".join([piece async for piece in RunLines(mesh.store, mesh.keys, None).of(run)])
    (copy,) = parse_runs(data.split(b"\n"), "the lines")
    assert json.loads(copy.head.fields["result"]) == text
    assert [*map(json.loads, copy.texts)] == (await mesh.journal.whole("r"))[1]
