"""Reads what the agents of a mesh have published, so that a gateway needs to import no application code."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from streammesh.client.mesh import Mesh
from streammesh.registry.interfaces import Kind, read_interfaces
from streammesh.store.lenient_replies import list_of


@dataclass(frozen=True, slots=True)
class Offer:
    """A capability (``task``) or the newest version of a workflow (``run``). A schema is None if it is unknown."""

    kind: Literal["task", "run"]
    name: str
    version: int = 1
    description: str = ""
    input: dict[str, Any] | None = None
    output: dict[str, Any] | None = None
    accepted: dict[str, Any] | None = None


async def read_offers(mesh: Mesh) -> list[Offer]:
    """Return the offers, sorted by name. They stay listed while no agent runs, because calls then wait in the queue."""
    store, keys = mesh.store, mesh.keys
    replies = await store.commands(
        [("SMEMBERS", keys.caps()), ("SMEMBERS", keys.workflows()), ("ZRANGE", keys.agents, 0, -1)]
    )
    capabilities, workflows, agents = map(list_of, replies)
    cards = await store.commands(("HMGET", keys.agent(agent), "capabilities", "workflows") for agent in agents)
    live: set[tuple[Kind, str]] = set()
    kinds: tuple[Kind, Kind] = ("capability", "workflow")
    for card in cards:
        for kind, offered in zip(kinds, list_of(card), strict=False):
            live.update((kind, name) for name in (offered or "").split())
    names = [(kind, name) for kind, known in zip(kinds, (capabilities, workflows), strict=True) for name in known]
    found: list[tuple[bool, Offer]] = []
    for interface in await read_interfaces(store, keys, names):
        is_live = (interface.kind, interface.name) in live
        # The sets also hold names that were only ever enqueued, such as typing errors.
        if is_live or interface.published:
            name, _, version = interface.name.partition("@")
            offer = Offer(
                "task" if interface.kind == "capability" else "run",
                name,
                int(version) if version.isdecimal() else 1,
                interface.description,
                interface.input,
                interface.output,
                interface.accepted,
            )
            found.append((is_live, offer))
    # The last one wins. After a rollback, that is the version that agents still run.
    found.sort(key=lambda item: (item[0], item[1].version))
    newest = {(offer.name, offer.kind): offer for _, offer in found}
    return [newest[key] for key in sorted(newest)]
