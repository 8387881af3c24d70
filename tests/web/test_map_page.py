"""The map of agents and their recent calls."""

from __future__ import annotations

from itertools import combinations

import pytest

from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import TaskFailed
from streammesh.inspection.recent_calls import WINDOW_S, Call, Traffic, recent_calls
from streammesh.registry.agent_info import AgentInfo
from streammesh.web.mesh_map import mesh_map
from tests.support.serving import Serve
from tests.web.browser import Browser


@pytest.mark.sharded
async def test_map_page_shows_calls_made_by_clients_workflows_and_handlers(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    assert "No live agents" in (await browser.get("/map")).words
    shop, bank, mail = Agent("shop"), Agent("bank"), Agent("mail")

    @shop.workflow("checkout", version=2)
    async def checkout(run: Run) -> None:
        await run.call("charge")

    @bank.capability("charge")
    async def charge() -> None:
        await mesh.call("send", to_whom="ada")

    @mail.capability("send")
    async def send(to_whom: str) -> None:
        if not to_whom:
            raise Reject("no recipient")

    for agent in (shop, bank, mail):
        await serve(agent)
    await (await mesh.start(checkout)).result(20)
    with pytest.raises(TaskFailed):
        await mesh.call("send", to_whom="")
    agents, now = await mesh.agents(), await mesh.status.now_ms()
    calls = await recent_calls(mesh.store, mesh.keys, agents, now)
    assert calls == {
        Call("", "", "shop", "checkout@2", True): Traffic(0.2),
        Call("shop", "checkout@2", "bank", "charge", False): Traffic(0.2),
        Call("bank", "", "mail", "send", False): Traffic(0.2),
        Call("", "", "mail", "send", False): Traffic(0.2, failures=True),
    }
    assert await recent_calls(mesh.store, mesh.keys, agents, now + (WINDOW_S + 1) * 1000) == {}
    cards = {card.name: card.x for card in mesh_map(agents, calls).cards}
    assert cards[""] < cards["shop"] < cards["bank"] < cards["mail"]
    # Any action clears the console's caches.
    await browser.submit("/capabilities/send", act="resume")
    page = await browser.get("/map")
    assert (page.text.count('class="arrow '), "shop checkout@2 charge bank 0.2" in page.words) == (4, True)


@pytest.mark.sharded
async def test_map_names_roles_in_full_and_shows_one_without_an_agent(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    desk, roles = Agent("desk"), [f"information-security-{n}" for n in range(9)]
    for role in roles:
        expert = Agent(role)
        expert.votes("supplier-contract")(lambda ballot: "yes")
        desk.include(expert)
    await serve(desk)
    await mesh.vote("Sign?", ["yes", "no"], topic="supplier-contract", roles=[*roles, "legal"], quorum=9)
    page = await browser.get("/map")
    assert all(f"{role} votes supplier-contract" in page.words for role in roles)
    assert " more" not in page.words
    assert "legal asked, but not running" in page.words
    assert ("legal votes supplier-contract no agent" in page.words, page.words.count("no agent")) == (True, 1)


def test_cards_of_fifty_agents_in_a_cycle_do_not_overlap() -> None:
    agents = [AgentInfo(f"a{n % 30}.{n}", f"a{n % 30}", n, ("x", "y"), (), "ready", 4, 1) for n in range(50)]
    calls = {Call(f"a{n}", "", f"a{(n + 1) % 20}", "x", False): Traffic(1) for n in range(20)}
    drawn = mesh_map(agents, calls | {Call("gone", "", "a1", "x", False): Traffic(1)})
    assert (len(drawn.cards), len(drawn.arrows)) == (30, 20)
    for one, other in combinations(drawn.cards, 2):
        assert one.x != other.x or one.y + one.height < other.y or other.y + other.height < one.y
    assert all(card.x + card.width < drawn.width and card.y + card.height < drawn.height for card in drawn.cards)
