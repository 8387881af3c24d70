"""A generator handler streams each chunk immediately, and the chunks form its result in every isolation mode."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh import Chunk, Mesh, Restarted
from streammesh.errors import TaskDead
from tests.handlers.streaming_agent import WORDS, agent
from tests.isolation.conftest import ROOT, at_work
from tests.support.serving import Serve
from tests.tasks.test_streaming import values

pytestmark = pytest.mark.sharded


async def test_yielded_chunks_are_streamed_and_form_the_result(mesh: Mesh, serve: Serve) -> None:
    await serve(agent)
    for capability, result in {
        "tell": "".join(WORDS),
        "tell-in-a-thread": WORDS,
        "tell-in-a-process": "".join(WORDS),
    }.items():
        task = await mesh.enqueue(capability, words=WORDS)
        assert await values(task.stream()) == WORDS
        assert await task.result(30) == result
    task = await mesh.enqueue("tell-in-a-loop-of-its-own", words=WORDS)
    assert await values(task.stream()) == [*WORDS, "tell-in-a-loop-of-its-own, attempt 1"]
    assert await task.result(30) == WORDS
    with pytest.raises(TaskDead, match="also returned a str"):
        await mesh.call("both", words=WORDS)


async def test_isolated_handler_emits_chunks_and_progress_through_its_context(mesh: Mesh, serve: Serve) -> None:
    await serve(agent)
    task = await mesh.enqueue("count", number=5000)
    assert await values(task.stream()) == list(range(5000))
    found = await task.result(30)
    assert "has no connection to the mesh" in found["mesh"]
    assert found["own"]
    assert found["pid"] != os.getpid()
    assert (await task.record()).progress == {"done": 5000, "total": 5000}


@pytest.mark.parametrize("blow", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.full
def test_stream_restarts_with_the_next_attempt_after_an_agent_is_lost(
    blow: signal.Signals, url: str, tmp_path: Path
) -> None:
    """Read in one process, told in two others."""
    with at_work(url, tmp_path, "-m", "tests.handlers.streaming_agent") as first:
        task = first.mesh.enqueue("dictate")
        parts: list[Chunk | Restarted] = []
        second: subprocess.Popen[bytes] | None = None
        for part in task.stream():
            parts.append(part)
            if len(parts) == 5:
                first.process.send_signal(blow)
                second = subprocess.Popen(
                    [sys.executable, "-m", "tests.handlers.streaming_agent"],
                    env={
                        **os.environ,
                        "PYTHONPATH": str(ROOT),
                        "STREAMMESH_REDIS_URL": url,
                        "STREAMMESH_NAMESPACE": first.mesh.namespace,
                    },
                )
        assert second is not None
        second.terminate()
        assert second.wait(30) == 0
        words = [part.value if isinstance(part, Chunk) else part.attempt for part in parts]
        assert words == [*(f"1.{n} " for n in range(5)), 2, *(f"2.{n} " for n in range(10))]
        assert task.result(30) == "".join(words[6:])
        if blow == signal.SIGSTOP:
            # It wakes, and gives out more: nobody gets that.
            first.process.send_signal(signal.SIGCONT)
            first.says("gave out too late")
            first.process.terminate()
            first.process.wait(30)
            assert list(task.stream()) == parts
