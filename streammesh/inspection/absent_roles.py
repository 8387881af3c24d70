"""Finds the roles that are asked but have no agent.

A vote that passes without a role cancels the role's task, so the role's queue alone does not show the problem.
"""

from __future__ import annotations

from streammesh.inspection.overview import Overview
from streammesh.registry.agent_info import queues_of
from streammesh.store.lenient_replies import list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.roles import is_role_capability
from streammesh.wire.times import epoch_ms

#: How long a role is reported after a vote has closed without it.
WINDOW_MS = 3_600_000


async def absent_roles(store: Store, keys: Keys, overview: Overview) -> list[str]:
    """Return the capabilities of the roles that no live agent offers, and that a vote awaits or has recently missed."""
    offered = {name for agent in overview.agents for name in queues_of(agent)}
    unserved = [
        status
        for status in overview.capabilities
        if is_role_capability(status.capability) and status.capability not in offered
    ]
    found = {status.capability for status in unserved if status.waiting}
    lists = [(status.capability, shard) for status in unserved if not status.waiting for shard in range(keys.shards)]
    newest = await store.commands([("LRANGE", keys.ended("cancelled", *place), -1, -1) for place in lists])
    tasks = [(name, id) for (name, _), reply in zip(lists, newest, strict=True) for id in list_of(reply)]
    records = await store.commands([("HMGET", keys.task(id), "finished_at", "started_at") for _, id in tasks])
    for (name, _), record in zip(tasks, records, strict=True):
        ended, started = list_of(record) or (None, None)
        if not started and overview.now_ms - (epoch_ms(ended) or 0) < WINDOW_MS:
            found.add(name)
    return sorted(found)
