"""The `gossip` commands, which inspect the state that agents share and their view of each other."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Missing, WrongState
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION
from streammesh.cli.session import Noun, command
from streammesh.errors import MeshError, PayloadError
from streammesh.text.commands import command_line
from streammesh.text.printable import json_text
from streammesh.wire.names import check_id

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.registry.agent_info import AgentInfo


ENABLE_HINT = "it starts automatically at ten agents, or with Agent(..., gossip=True)"
DIGEST_COLUMNS = ("AGENT", "ROOT", "OWNERS", "BEHIND", "TOMBSTONES", "EXCHANGES", "EQUAL", "")
PEER_COLUMNS = ("AGENT", "PEER", "LATENCY", "ERRORS", "BREAKER", "SUSPECT")

_timeout_option = click.option(
    "--timeout", type=DURATION, default="5s", show_default=True, help="How long to wait for a reply."
)


def convergence(roots: Iterable[str]) -> dict[str, Any] | None:
    """Summarize whether the root hashes agree. An empty hash means gossip is off. Return None if it is off for all."""
    counts = Counter(root for root in roots if root)
    if not counts:
        return None
    return {"agents": counts.total(), "distinct_root_hashes": len(counts), "converged": len(counts) == 1}


def gossip_line(agents: Sequence[AgentInfo]) -> str:
    """Format a line such as ``gossip: 10 agents · 1 root hash · converged``, as of the agents' last heartbeats."""
    found = convergence(agent.fields.get("root", "") for agent in agents)
    return f"gossip: {_summary(found)}" if found else ""


def _summary(found: dict[str, Any]) -> str:
    agents, hashes = found["agents"], found["distinct_root_hashes"]
    verdict = "converged" if found["converged"] else "not converged"
    return f"{agents} agent{'s' * (agents != 1)} · {hashes} root hash{'es' * (hashes != 1)} · {verdict}"


@click.group("gossip", cls=Noun)
def gossip_command() -> None:
    """Inspect the state that agents share by gossip.

    AGENT is an ID such as reader.7, or a name such as reader, which selects the least busy agent with that name.
    """


async def _ask(mesh: Mesh, ids: Sequence[str], question: dict[str, Any], timeout: float) -> list[dict[str, Any]]:
    """Return each agent's reply, or {"agent", "error"} for an agent that does not reply."""

    async def request(id: str) -> dict[str, Any]:
        try:
            answer = await mesh.messages.request(id, "gossip", question, timeout)
        except MeshError as error:
            return {"agent": id, "error": str(error)}
        return answer if isinstance(answer, dict) else {"agent": id, "error": f"{id} answered {answer!r}"}

    return list(await asyncio.gather(*(request(id) for id in ids)))


async def _ids(mesh: Mesh, agents: Sequence[str]) -> list[str]:
    """Return the IDs of the named agents, or of all live agents if none are named."""
    if agents:
        return list(dict.fromkeys([(await mesh.registry.resolve(agent)).id for agent in agents]))
    ids = sorted(info.id for info in await mesh.agents())
    if not ids:
        raise Missing(f"no live agents; start one: {command_line('agent --app MODULE:AGENT')}")
    return ids


def _warn_unresponsive(out: Output, answers: Sequence[dict[str, Any]]) -> int:
    """Warn about each agent that did not reply, and return the exit code."""
    silent = [reply for reply in answers if "error" in reply]
    for reply in silent:
        out.warn(f"{reply['agent']}: {reply['error']}")
    return 1 if silent else 0


def _gossiping(answers: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the replies of agents that gossip. Raises WrongState if gossip is off for every agent that replied."""
    active = [reply for reply in answers if reply.get("active")]
    if not active and any("error" not in reply for reply in answers):
        off = ", ".join(reply["agent"] for reply in answers if "error" not in reply)
        raise WrongState(f"gossip is off on every agent that replied ({off}); {ENABLE_HINT}")
    return active


@command(
    gossip_command,
    epilog="BEHIND counts the owners for which another agent has newer state. The replies are not an atomic snapshot, "
    "so an update in transit shows as not converged.",
)
@click.argument("agents", metavar="[AGENT]...", nargs=-1)
@_timeout_option
async def digest(mesh: Mesh, out: Output, agents: tuple[str, ...], timeout: float) -> int:
    """Show the agents' gossip versions and hashes, and whether they have converged.

    Without AGENT, all agents are queried. The exit code is 1 if any agent does not reply.
    """
    answers = await _ask(mesh, await _ids(mesh, agents), {"ask": "digest"}, timeout)
    active = _gossiping(answers)
    newest: dict[str, tuple[int, int]] = {}
    for reply in active:
        for owner, generation, version, _ in reply["owners"]:
            newest[owner] = max(newest.get(owner, (0, 0)), (generation, version))
    found = convergence(reply["root"] for reply in active)
    rows = []
    for reply in active:
        known = {owner: (generation, version) for owner, generation, version, _ in reply["owners"]}
        behind = sorted(owner for owner, place in newest.items() if known.get(owner, (0, 0)) < place)
        rows.append((reply, {owner: version for owner, (_, version) in known.items()}, behind))
    off = [reply["agent"] for reply in answers if reply.get("active") is False]
    if out.json:
        numbers = ("root", "tombstones", "begun", "answered", "equal", "resets", "rejected", "unreadable")
        listed = {
            reply["agent"]: {**{name: reply.get(name) for name in numbers}, "versions": versions, "behind": behind}
            for reply, versions, behind in rows
        }
        summary = found or {"agents": 0, "distinct_root_hashes": 0, "converged": None}
        silent = [reply["agent"] for reply in answers if "error" in reply]
        out.object({**summary, "agents": listed, "gossiping": len(listed), "off": off, "silent": silent})
    elif out.quiet:
        for reply, _, _ in rows:
            out.line(reply["agent"])
    elif found:
        shown = [
            (
                reply["agent"],
                reply["root"],
                str(len(versions)),
                str(len(behind)),
                str(reply["tombstones"]),
                str(reply["begun"]),
                str(reply["equal"]),
                f"! behind on {', '.join(behind[:3])}{' …' * (len(behind) > 3)}" if behind else "",
            )
            for reply, versions, behind in rows
        ]
        out.table(DIGEST_COLUMNS, shown, right=DIGEST_COLUMNS[2:7])
        out.line(_summary(found))
    if off:
        out.note(f"gossip is off at {', '.join(off)}: {ENABLE_HINT}")
    return _warn_unresponsive(out, answers)


@command(
    gossip_command,
    epilog="LATENCY and ERRORS cover up to 20 requests per peer in the last minute, and show - if there were none. "
    "Agents measure their peers even if gossip is off.",
)
@click.argument("agents", metavar="[AGENT]...", nargs=-1)
@_timeout_option
async def peers(mesh: Mesh, out: Output, agents: tuple[str, ...], timeout: float) -> int:
    """Show the latency, error rate and circuit breaker of each agent's peers.

    Without AGENT, all agents are queried. The exit code is 1 if any agent does not reply.
    """
    answers = await _ask(mesh, await _ids(mesh, agents), {"ask": "peers"}, timeout)
    rows = []
    for reply in answers:
        for peer, (*facts, reason) in reply.get("peers", {}).items():
            latency, errors, broken = facts or (None, None, None)
            breaker = None if broken is None else "open" if broken else "closed"
            rows.append(
                {
                    "agent": reply["agent"],
                    "peer": peer,
                    "latency_ms": latency,
                    "error_rate": errors,
                    "breaker": breaker,
                    "suspect": reason or None,
                }
            )
    if out.json:
        out.lines(rows)
    elif out.quiet:
        for peer in sorted({row["peer"] for row in rows}):
            out.line(peer)
    elif rows:
        shown = [
            (
                row["agent"],
                row["peer"],
                "-" if row["latency_ms"] is None else f"{row['latency_ms']:g} ms",
                "-" if row["error_rate"] is None else f"{row['error_rate']:.0%}",
                row["breaker"] or "-",
                f"! {row['suspect']}" if row["suspect"] else "",
            )
            for row in rows
        ]
        out.table(PEER_COLUMNS, shown, right=("LATENCY", "ERRORS"))
    elif not any("error" in reply for reply in answers):
        out.note("no agent has sent a request to a peer or suspects one")
    return _warn_unresponsive(out, answers)


@command(gossip_command, epilog="Example: streammesh gossip get mood --agent reader.7 --at writer")
@click.argument("key")
@click.option("--agent", metavar="AGENT", help="Only this agent's value (default: all agents that publish KEY).")
@click.option("--at", metavar="AGENT", help="Read this agent's copy (default: ask each publisher directly).")
@_timeout_option
async def get(mesh: Mesh, out: Output, key: str, agent: str | None, at: str | None, timeout: float) -> int:
    """Show the values that agents publish under KEY.

    The exit code is 4 if no agent publishes KEY, and 1 if an agent does not reply.
    """
    observer = await _ids(mesh, [at]) if at else []
    if not observer:
        answers = await _ask(mesh, await _ids(mesh, [agent] if agent else []), {"ask": "get"}, timeout)
        active = _gossiping(answers)
        published = [(reply["agent"], reply["values"]) for reply in active]
    else:
        answers = await _ask(mesh, observer, {"ask": "digest"}, timeout)
        known = [owner for reply in _gossiping(answers) for owner, *_ in reply["owners"]]
        if agent and agent not in known:
            # Resolve only unknown owners, because peers may still hold the state of an agent that has left.
            agent = (await mesh.registry.resolve(agent)).id
        owners = [agent] if agent else known
        found = await asyncio.gather(
            *(_ask(mesh, observer, {"ask": "get", "owner": owner}, timeout) for owner in owners)
        )
        answers = [*answers, *(reply for replies in found for reply in replies if "error" in reply)]
        published = [(owner, reply.get("values", {})) for owner, (reply,) in zip(owners, found, strict=True)]
    matches = [{"agent": owner, "key": key, "value": values[key]} for owner, values in published if key in values]
    if not out.listed(matches, dict, lambda match: match["agent"]) and matches:
        if agent:
            out.result(matches[0]["value"])
        else:
            out.table(("AGENT", "VALUE"), [(match["agent"], json_text(match["value"])) for match in matches])
    code = _warn_unresponsive(out, answers)
    if not matches and not code:
        if observer:
            source = f"agent {agent!r}" if agent else "any agent"
            raise Missing(f"agent {observer[0]!r} has not received a value for the key {key!r} from {source}")
        who = f"agent {agent!r} has not" if agent else "no agent has"
        raise Missing(f"{who} published a value for the key {key!r}")
    return code


@command(
    gossip_command,
    name="set",
    unsafe=False,
    epilog='Example: streammesh gossip set mood \'{"is": "good"}\' --agent reader.7',
)
@click.argument("key")
@click.argument("value")
@click.option("--agent", required=True, metavar="AGENT", help="Agent that publishes and owns the key.")
@_timeout_option
async def set_(mesh: Mesh, out: Output, key: str, value: str, agent: str, timeout: float) -> None:
    """Make an agent publish VALUE under KEY until the agent leaves.

    VALUE is parsed as JSON. If it is not valid JSON, it is published as a string.
    """
    from streammesh.serialization import codec

    if check_id(key, "gossip key").startswith("mesh."):
        raise click.UsageError(f"{key!r} is reserved; choose a key that does not start with 'mesh.'")
    try:
        decoded = codec.decode(value)
    except PayloadError:
        decoded = value
    agent_id = (await mesh.registry.resolve(agent)).id
    # If the agent's gossip is off, the value would never reach its peers.
    state = await mesh.messages.request(agent_id, "gossip", {"ask": "get", "key": key}, timeout)
    _gossiping([state])
    await mesh.messages.request(agent_id, "gossip", {"ask": "set", "key": key, "value": decoded}, timeout)
    out.report({"agent": agent_id, "key": key, "value": decoded}, agent_id)
