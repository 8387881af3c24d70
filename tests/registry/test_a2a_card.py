"""An A2A card always has a skill, and names its custom binding by a URI."""

from __future__ import annotations

from urllib.parse import urlsplit

from streammesh import Agent, Mesh, Message, Run
from streammesh.testing import working


async def test_card_lists_workflows_and_message_handlers_as_skills(mesh: Mesh) -> None:
    flows, listener = Agent("flows"), Agent("listener")

    @flows.workflow("refund")
    async def refund(run: Run) -> None: ...

    @listener.on("greet")
    async def greet(message: Message) -> None: ...

    async with working(mesh, flows, listener):
        flows_card, listener_card = await mesh.registry.card("flows"), await mesh.registry.card("listener")
    assert [skill["id"] for skill in flows_card["skills"]] == ["workflow:refund"]
    assert "message:greet" in [skill["id"] for skill in listener_card["skills"]]
    assert urlsplit(flows_card["supportedInterfaces"][0]["protocolBinding"]).scheme
