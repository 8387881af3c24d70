"""The field of an agent's card that lists the work for which the agent lacks an encryption key."""

from __future__ import annotations

from collections.abc import Iterable

from streammesh.registry.agent_info import AgentInfo

#: Only the card of an agent that has ever lacked a key has this field.
FIELD = "missing_keys"


def write_missing_keys(waiting: Iterable[tuple[str, str]]) -> str:
    """Return the field for pairs of a capability or workflow, and the reason why its work waits."""
    return "\n".join(f"{name}\t{reason}" for name, reason in waiting)


def missing_keys(agent: AgentInfo) -> list[tuple[str, str]]:
    """Return the pairs on an agent's card."""
    lines = (line.partition("\t") for line in agent.fields.get(FIELD, "").splitlines())
    return [(name, reason) for name, _, reason in lines if reason]
