"""Finds work that waits for an encryption key, for `streammesh doctor`. It needs only the agents' cards."""

from __future__ import annotations

from collections.abc import Iterable

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.missing_keys import missing_keys

MAX_SHOWN_NAMES = 5


def examine_encryption(agents: Iterable[AgentInfo]) -> list[Finding]:
    """Report each reason for which agents have recently left tasks or runs waiting."""
    by_reason: dict[str, tuple[set[str], set[str]]] = {}
    for agent in agents:
        for name, reason in missing_keys(agent):
            ids, names = by_reason.setdefault(reason, (set(), set()))
            ids.add(agent.id)
            names.add(name)
    return [
        Finding(
            "encryption",
            "fault",
            f"work of {_first(names, MAX_SHOWN_NAMES)} waits for an encryption key on {_first(ids, 1)}: {reason}",
            "give the key to every agent that serves this work, which then continues",
        )
        for reason, (ids, names) in by_reason.items()
    ]


def _first(names: set[str], count: int) -> str:
    return ", ".join(sorted(names)[:count]) + (f" and {len(names) - count} more" if len(names) > count else "")
