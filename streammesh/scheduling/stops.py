"""Stops the schedules that were deleted from the code, and revives them after a rollback."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.registry import Registry
from streammesh.scheduling.record import ScheduleRecord, is_marked_stopped
from streammesh.text.commands import command_line
from streammesh.text.printable import logger
from streammesh.wire.keys import Keys

if TYPE_CHECKING:
    from streammesh.store.store import Store

#: The interval of a stopped schedule's timer after its last occurrence.
IDLE_MS = 86_400_000

_log = logger("streammesh.agent")


def is_owner(record: ScheduleRecord, name: str, capabilities: Collection[str], workflows: Iterable[str]) -> bool:
    """Return whether an agent belongs to the service that declared the schedule.

    The name is not enough, because two services can both be called ``worker``, with one of them scaled to zero.
    """
    if record.fields.get("declared") != name:
        return False
    workflow_names = (versioned.partition("@")[0] for versioned in workflows)
    return record.target in (capabilities if record.kind == "task" else workflow_names)


def is_stale(record: ScheduleRecord, agents: Collection[AgentInfo]) -> bool:
    """Return whether the schedule was deleted from the code. ``agents`` are all live agents, with whole cards."""
    if any(record.name in agent.schedules for agent in agents):
        return False
    return is_marked_stopped(record) or any(
        is_owner(record, agent.name, agent.capabilities, agent.fields.get("workflows", "").split()) for agent in agents
    )


class Stops:
    """The stopped schedules of one mesh. Each call does nothing if the schedule has changed since ``record``."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def update(self, record: ScheduleRecord) -> bool:
        """Stop the schedule if it is stale, and revive it otherwise. Return whether it is stale."""
        registry = Registry(self._store, self._keys)
        stale = is_stale(record, await registry.agents())
        if stale and not is_marked_stopped(record):
            if await self._run(record, "stop"):
                message = (
                    "schedule %s has stopped, because agent %s no longer declares it; declare it again to revive it, "
                    "or run: %s"
                )
                _log.warning(message, record.name, record.fields["declared"], command_line("schedule rm", record.name))
            # An agent may have declared it just before the stop. Agents register first, so this read finds that agent.
            stale = not any(record.name in agent.schedules for agent in await registry.agents())
        elif not is_marked_stopped(record):
            return False
        if not stale and await self._run(record, "revive"):
            _log.info("schedule %s is revived, because a live agent declares it", record.name)
        return stale

    async def skip(self, record: ScheduleRecord, now: int) -> float:
        """Move a stopped schedule's timer to the next occurrence, and return the seconds until then."""
        later = record.rhythm.first_after(now) or now + IDLE_MS
        await self._run(record, "wait", later)
        return (later - now) / 1000

    async def _run(self, record: ScheduleRecord, action: str, *args: int) -> bool:
        keys = [self._keys.prefix(self._keys.shard_of(record.name))]
        reply = await self._store.run(
            "schedule_stop", keys, [record.name, action, record.fields.get("revision", ""), *args]
        )
        return bool(reply == "ok")
