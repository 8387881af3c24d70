"""Finds the tasks that wait for a name under which no agent runs."""

from __future__ import annotations

from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.overview import Overview
from streammesh.registry.agent_info import queues_of
from streammesh.store.lenient_replies import list_of
from streammesh.store.store import Store
from streammesh.tasks.chosen_agent import awaited_agent, names_in_record
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys
from streammesh.wire.reserved_entry_fields import BIDDERS

#: Such a task is delayed, and is offered again within this time.
DUE_WITHIN_MS = 31_000
#: The number of due items that are read per shard.
MAX_READ = 500
_FIELDS = ("absences", "capability", "named", "waiters", f"header.{BIDDERS}")


async def examine_named_agents(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Report each awaited agent. The tasks of a capability that no agent offers stay queued, and are not included."""
    return [
        Finding(
            "absent agent",
            "fault",
            f"{len(tasks)} or more waiting for {agent}, and none is running",
            f"start such an agent, or cancel the tasks, as in {command_line('task cancel', tasks[0])}",
        )
        for agent, tasks in sorted((await _awaited_agents(store, keys, overview)).items())
    ]


async def _awaited_agents(store: Store, keys: Keys, overview: Overview) -> dict[str, list[str]]:
    """Return the waiting tasks by absent agent."""
    soon = ("-inf", overview.now_ms + DUE_WITHIN_MS, "BYSCORE", "LIMIT", 0, MAX_READ)
    due = await store.commands([("ZRANGE", keys.due(shard), *soon) for shard in range(keys.shards)])
    ids = [member[5:] for reply in due for member in list_of(reply) if member.startswith("task:")]
    records = await store.commands([("HMGET", keys.task(id), *_FIELDS) for id in ids]) if ids else []
    offered = {(agent.name, queue) for agent in overview.agents for queue in queues_of(agent)}
    waiting: dict[str, list[str]] = {}
    for id, values in zip(ids, records, strict=True):
        fields = {name: value for name, value in zip(_FIELDS, list_of(values), strict=False) if value}
        names, capability = names_in_record(id, fields), fields.get("capability", "")
        if names and "absences" in fields and offered.isdisjoint((name, capability) for name in names):
            waiting.setdefault(awaited_agent(names, capability), []).append(id)
    return waiting
