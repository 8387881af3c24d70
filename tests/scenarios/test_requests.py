"""Requests that are sent at a steady rate, without waiting for earlier replies."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Mesh
from tests.scenarios.test_killed_and_frozen_agents import Crowd, crowd

__all__ = ["crowd"]

RATE, SECONDS = 500, 5


@pytest.mark.slow
async def test_every_request_is_answered_once_at_500_requests_per_second(mesh: Mesh, crowd: Crowd) -> None:
    await crowd("answers", 4, 4)
    await asyncio.gather(*(mesh.request("ping", to="answers", timeout=5) for _ in range(50)))
    loop = asyncio.get_running_loop()
    began = loop.time() + 0.1
    asked = []
    for n in range(RATE * SECONDS):
        due = began + n / RATE
        if due > loop.time():
            await asyncio.sleep(due - loop.time())  # the rate itself; nothing is waited for
        asked.append(loop.create_task(mesh.request("ping", timeout=60)))
    answers = await asyncio.gather(*asked, return_exceptions=True)
    assert [answer for answer in answers if isinstance(answer, BaseException)] == []
    assert mesh.replies.late == 0
