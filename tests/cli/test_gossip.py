"""The `gossip` commands and the gossip line of `info`, with real agent processes."""

from __future__ import annotations

import asyncio
import secrets
import signal
from collections.abc import Iterator

import pytest

from streammesh import Mesh
from streammesh.cli.commands.gossip import convergence
from tests.cli.conftest import Cli, Spawner
from tests.support.eventually import eventually_sync
from tests.support.servers import Server


@pytest.fixture(scope="module")
def chat(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    """A mesh with north.1, south.1 and west.1, which gossip."""
    namespace = f"t-{secrets.token_hex(5)}"
    spawner = Spawner(tmp_path_factory.mktemp("chat"), server.url, namespace)
    try:
        for process in [
            spawner("agent", "--app", f"tests.cli.gossip_app:{name}") for name in ("north", "south", "west")
        ]:
            process.says(" ready ")
        yield Cli(server.url, namespace)
    finally:
        spawner.close()


def ids(cli: Cli) -> dict[str, str]:
    return {item["name"]: item["id"] for item in cli.ok("agents", "ls", "--json").objects}


def test_value_set_on_one_agent_reaches_all_agents(chat: Cli) -> None:
    id = ids(chat)
    assert chat.ok("gossip", "set", "mood", '{"is": "good"}', "--agent", "north").out == f"{id['north']}\n"

    def known_at(place: str) -> bool:
        return (
            '"value": {"is": "good"}' in chat("gossip", "get", "mood", "--agent", "north", "--at", place, "--json").out
        )

    eventually_sync(lambda: known_at("south") and known_at("west"))
    assert chat.ok("gossip", "get", "mood", "--agent", "north").out == '{"is": "good"}\n'
    assert chat.ok("gossip", "get", "mood").lines[1].split(maxsplit=1) == [id["north"], '{"is": "good"}']
    assert chat.ok("gossip", "get", "mood", "--at", "west", "-q").lines == [id["north"]]
    assert chat.ok("gossip", "set", "mood", "so, so", "--agent", "north", "--json").json["value"] == "so, so"

    def agreed() -> bool:
        seen = chat.ok("gossip", "digest", "--json").json
        assert (seen["gossiping"], seen["distinct_root_hashes"], seen["converged"]) == (3, 1, True), seen
        return True

    eventually_sync(agreed, timeout=30)


def test_digest_shows_which_gossip_versions_each_agent_has_seen(chat: Cli) -> None:
    id = ids(chat)

    def known() -> bool:
        seen = chat.ok("gossip", "digest", "--json").json["agents"]
        assert set(seen) == set(id.values())
        return all(set(item["versions"]) == set(seen) and not item["behind"] for item in seen.values())

    eventually_sync(known, timeout=30)
    text = chat.ok("gossip", "digest")
    assert text.lines[0].split() == ["AGENT", "ROOT", "OWNERS", "BEHIND", "TOMBSTONES", "EXCHANGES", "EQUAL"]
    assert text.lines[-1].startswith("3 agents · ")
    assert chat.ok("gossip", "digest", "west", "-q").lines == [id["west"]]


def test_info_reports_gossip_convergence(chat: Cli) -> None:
    def agreed() -> bool:
        found = chat.ok("info", "--sample", "0", "--json").json["gossip"]
        assert found == {"agents": 3, "distinct_root_hashes": 1, "converged": True}, found
        return "gossip: 3 agents · 1 root hash · converged" in chat.ok("info", "--sample", "0").lines

    eventually_sync(agreed, timeout=30)


def test_peers_shows_latency_error_rate_and_circuit_breaker_state_per_peer(chat: Cli) -> None:
    id = ids(chat)

    async def ask() -> None:
        async with Mesh.connect(chat.url, namespace=chat.namespace) as mesh:
            assert await mesh.request("ask", timeout=30) == "hello"

    asyncio.run(ask())
    eventually_sync(lambda: len(chat.ok("gossip", "peers", "north", "--json").objects) == 2)
    rows = {row["peer"]: row for row in chat.ok("gossip", "peers", "north", "--json").objects}
    met = rows[id["south"]]
    assert (met["agent"], met["error_rate"], met["breaker"], met["suspect"]) == (id["north"], 0, "closed", None)
    assert met["latency_ms"] > 0
    assert rows[id["west"]]["latency_ms"] is rows[id["west"]]["breaker"] is None
    heads, *lines = chat.ok("gossip", "peers").lines
    assert heads.split() == ["AGENT", "PEER", "LATENCY", "ERRORS", "BREAKER", "SUSPECT"]
    assert any(line.split()[:2] == [id["north"], id["south"]] and "closed" in line for line in lines)


def test_missing_agent_or_key_exits_4_and_invalid_input_exits_2(chat: Cli) -> None:
    for verb in (
        ["digest", "noth"],
        ["peers", "noth"],
        ["get", "mood", "--agent", "noth"],
        ["set", "a", "1", "--agent", "noth"],
    ):
        outcome = chat("gossip", *verb)
        assert (outcome.code, outcome.out) == (4, "")
        assert "no live agent has the id or name 'noth'" in outcome.err
    nothing = chat("gossip", "get", "nobodys")
    assert (nothing.code, nothing.out) == (4, "")
    assert "no agent has published a value for the key 'nobodys'" in nothing.err
    own = chat("gossip", "set", "mesh.card", "{}", "--agent", "north")
    assert (own.code, own.out) == (2, "")
    assert "'mesh.card'" in own.err
    assert chat("gossip", "set", "a b", "1", "--agent", "north").code == 2
    assert "would exceed" in chat("gossip", "set", "large", "x" * 9000, "--agent", "north").err


def test_disabled_gossip_exits_6_with_a_hint_to_enable_it(cli: Cli, spawn: Spawner) -> None:
    assert cli("gossip", "digest").code == 4
    spawn("agent", "--app", "tests.cli.gossip_app:mute").says(" ready ")
    for verb in (["digest"], ["get", "mood"], ["set", "mood", "bad", "--agent", "mute"]):
        outcome = cli("gossip", *verb)
        assert (outcome.code, outcome.out) == (6, "")
        assert (
            "gossip is off on every agent that replied (mute.1); it starts automatically at ten agents, or with "
            "Agent(..., gossip=True)" in outcome.err
        )
    assert cli.ok("gossip", "peers").out == ""
    assert cli.ok("info", "--sample", "0", "--json").json["gossip"] is None
    assert "gossip" not in cli.ok("info", "--sample", "0").out


def test_agent_that_missed_an_update_is_reported_as_behind(cli: Cli, spawn: Spawner) -> None:
    for name in ("north", "south"):
        spawn("agent", "--app", f"tests.cli.gossip_app:{name}", CHAT_INTERVAL="3600").says(" ready ")
    id = ids(cli)
    cli.ok("gossip", "set", "secret", "1", "--agent", "north")
    seen = cli.ok("gossip", "digest", "--json").json
    assert (seen["gossiping"], seen["distinct_root_hashes"], seen["converged"]) == (2, 2, False)
    assert id["north"] in seen["agents"][id["south"]]["behind"]
    assert id["north"] not in seen["agents"][id["north"]]["behind"]
    text = cli.ok("gossip", "digest")
    assert text.lines[-1] == "2 agents · 2 root hashes · not converged"
    assert f"! behind on {id['north']}" in text.out
    assert cli("gossip", "get", "secret", "--at", "south").code == 4
    eventually_sync(lambda: "gossip: 2 agents · 2 root hashes · not converged" in cli.ok("info", "--sample", "0").lines)


def test_digest_lists_an_agent_that_does_not_answer_and_exits_1(cli: Cli, spawn: Spawner) -> None:
    spawn("agent", "--app", "tests.cli.gossip_app:north").says(" ready ")
    stopped = spawn("agent", "--app", "tests.cli.gossip_app:south")
    stopped.says(" ready ")
    id = ids(cli)
    stopped.send(signal.SIGSTOP)
    try:
        outcome = cli("gossip", "digest", "--timeout", "500ms", "--json")
        assert outcome.code == 1
        assert (list(outcome.json["agents"]), outcome.json["silent"]) == ([id["north"]], [id["south"]])
        assert f"{id['south']} did not answer 'gossip' within 0.5 s" in outcome.err
    finally:
        stopped.send(signal.SIGCONT)


def test_convergence_check_ignores_agents_that_report_no_gossip_state_hash() -> None:
    assert convergence(["", ""]) is None
    assert convergence(["a", "a", ""]) == {"agents": 2, "distinct_root_hashes": 1, "converged": True}
    assert convergence(["a", "b"]) == {"agents": 2, "distinct_root_hashes": 2, "converged": False}
