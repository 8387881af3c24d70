"""Hanging message handlers are stopped at the sender's deadline. An agent logs when they fill all its slots."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import pytest

from streammesh import Agent, Ballot, Mesh, Message
from streammesh.agent.messages import message_executor, message_handlers
from streammesh.agent.messages.message_threads import MAIL_SLOTS
from streammesh.errors import MeshError
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.testing.until_idle import working
from tests.support.eventually import eventually


class Hanging:
    """An agent whose handlers hang until ``ended`` is set, but for that of ``ok``."""

    def __init__(self, mode: str) -> None:
        self.agent, self.ended, self.begun = Agent("hanging", grace=0.1), threading.Event(), 0

        async def hangs(_: Message | Ballot) -> None:
            self.begun += 1
            await asyncio.sleep(3600)

        def blocks(_: Message | Ballot) -> None:
            self.begun += 1
            self.ended.wait(60)

        self.agent.on("ask")(hangs if mode == "async" else blocks)
        self.agent.votes("taste")(hangs if mode == "async" else blocks)

        @self.agent.on("ok")
        async def ok(message: Message) -> str:
            return "heard"


@pytest.mark.parametrize("mode", ["async", "thread"])
@pytest.mark.parametrize("kind", ["request", "vote", "collection"])
@pytest.mark.full
async def test_hanging_message_handler_releases_its_slot_when_the_sender_times_out(
    mesh: Mesh, mode: str, kind: str
) -> None:
    """Else as many as there are slots would make the agent deaf."""
    hanging = Hanging(mode)

    async def ask() -> None:
        # It ends in an error, or in no decision.
        with contextlib.suppress(MeshError):
            if kind == "request":
                await mesh.request("ask", to="hanging", timeout=2)
            elif kind == "collection":
                await mesh.collect("ask", timeout=2)
            else:
                await mesh.vote("which?", ["a", "b"], topic="taste", deadline=2)

    async with working(mesh, hanging.agent):
        try:
            await asyncio.gather(*(ask() for _ in range(MAIL_SLOTS)))
            assert hanging.begun
            assert await mesh.request("ok", to="hanging", timeout=10) == "heard"
            assert hanging.agent.serving is not None
            mail = hanging.agent.serving.parts.mail

            def idle() -> bool:
                assert (mail.slots.running, len(mail.slots.behind), len(mail.settler.held)) == (0, 0, 0)
                return True

            await eventually(idle)
        finally:
            hanging.ended.set()


async def test_agent_logs_when_hanging_handlers_fill_all_message_slots(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Nobody waits for an answer to what is only sent: its handler may take as long as it wants, and is named."""
    monkeypatch.setattr(message_executor, "SATURATION_CHECK_S", 0.05)
    monkeypatch.setattr(message_handlers, "SLOW_HANDLER_WARNING_S", 0.05)
    hanging = Hanging("thread")

    async def faults() -> list[str]:
        return [one.text for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "messages"]

    async with working(mesh, hanging.agent):
        try:
            await asyncio.gather(*(mesh.send("hanging", "ask") for _ in range(MAIL_SLOTS)))
            await eventually(lambda: "all 64 message slots are occupied by handlers of ask" in caplog.text)
            assert "of type ask is still being handled" in caplog.text
            (said,) = await eventually(faults)
            assert "all its message slots are used by handlers of ask" in said
        finally:
            hanging.ended.set()
        assert await mesh.request("ok", to="hanging", timeout=10) == "heard"

        async def well() -> bool:
            return not await faults()

        await eventually(well)
