"""The output of `task stream` and `run stream`, including restarts and gaps."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from streammesh import Chunk, Restarted
from streammesh.cli.follow import chunks
from streammesh.cli.output import Output
from streammesh.errors import StreamGap, TaskDead

PARTS: list[Chunk | Restarted] = [
    Chunk("Once ", 1, "1-0/0"),
    Chunk("up", 1, "1-0/1"),
    Restarted(2, "2-0/-1"),
    Chunk("Once\n", 2, "3-0/0", "tell.0"),
    Chunk({"a": 1}, 2, "3-0/1"),
]


class Told:
    """A task that emits PARTS, with a gap after the first two."""

    id = "t-1"

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error

    async def stream(self, after: str) -> AsyncIterator[Chunk | Restarted]:
        for part in PARTS[2:] if after else PARTS[:2]:
            yield part
        if not after:
            raise StreamGap("3 chunks are missing", lost=3, cursor="2-0/-1")

    async def result(self) -> None:
        if self.error:
            raise self.error


def output(*, json: bool) -> Output:
    return Output(json=json, quiet=False, color=False, time="iso")


async def test_stream_joins_text_chunks_and_warns_about_missing_chunks_and_new_attempts(
    capsys: pytest.CaptureFixture[str],
) -> None:
    reported: Any = Told()
    assert await chunks(output(json=False), reported, "") == 0
    printed = capsys.readouterr()
    assert printed.out == 'Once up\nOnce\n{"a": 1}\n'
    assert "warning: 3 chunks are missing" in printed.err
    assert "attempt 2 started; discard its earlier output" in printed.err


async def test_json_output_has_one_line_per_chunk(capsys: pytest.CaptureFixture[str]) -> None:
    reported: Any = Told(TaskDead("out of ink", id="t-1"))
    assert await chunks(output(json=True), reported, "") == 1
    printed = capsys.readouterr()
    assert printed.out.splitlines()[1:4] == [
        '{"value": "up", "attempt": 1, "step": "", "cursor": "1-0/1"}',
        '{"restarted": true, "attempt": 2, "step": "", "cursor": "2-0/-1"}',
        '{"value": "Once\\n", "attempt": 2, "step": "tell.0", "cursor": "3-0/0"}',
    ]
    assert "t-1 did not succeed: out of ink" in printed.err
