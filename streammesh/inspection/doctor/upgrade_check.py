"""Finds the breaking changes of 0.8 that leave a trace in a mesh whose agents still run an earlier release."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator

from streammesh.auctions.bid import OPTIONS as AUCTION_KEYWORDS
from streammesh.errors import InvalidSchedule
from streammesh.inspection.agent_versions import UNREPORTED, version_of
from streammesh.inspection.doctor.named_agents_check import awaited_agents
from streammesh.inspection.doctor.server_checks import Finding, Verdict
from streammesh.inspection.overview import MeshOverview, Overview
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.registry.interfaces import Kind, read_interfaces
from streammesh.registry.registry import Registry
from streammesh.scheduling.record import ScheduleRecord
from streammesh.scheduling.recurrence import Recurrence
from streammesh.scheduling.schedules import Schedules
from streammesh.scheduling.stops import is_stale
from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.tasks.endings import Endings
from streammesh.wire.keys import Keys
from streammesh.wire.names import MAX_VERSION
from streammesh.wire.roles import role_parts
from streammesh.wire.task_options import CALL_KEYWORDS, RUN_CALL_KEYWORDS

_EARLIER = (UNREPORTED, "0.4.", "0.5.", "0.6.", "0.7.")
_OF_TASKS = {*CALL_KEYWORDS, *RUN_CALL_KEYWORDS, *AUCTION_KEYWORDS}
_OF_START = {"id", "version", "on_conflict", "signals", "delay", "at", "deadline", "headers", "retention", "durability"}
_OF_RUNS = {*_OF_START, "wait", "close"}


async def examine_upgrade(store: Store, keys: Keys) -> list[Finding]:
    """Return nothing unless an agent runs an earlier release. A trace does not show the calls, so most are notes."""
    overview = await MeshOverview(store, keys).overview()
    if not (old := [agent for agent in overview.agents if version_of(agent).startswith(_EARLIER)]):
        return []
    found = [finding async for findings in _declarations(store, keys, old) for finding in findings]
    found += _schedules(await Schedules(store, keys).all(), overview)
    text = "0.8 runs new work for a named agent on no other agent, but tasks wait for"
    step = 'start that agent, or omit to=, or pass fallback="queue" to the auction'
    found += _about(await awaited_agents(store, keys, overview, earlier=True), text, step)
    if store.waits_by_default((await store.server_info()).values()):
        step = "to wait for nothing, add ?durability=primary to the URL"
        found += _about([store.where], "0.8 makes writes wait for the replicas of", step)
    elif store.has_level and store.confirmations.default.replicas:
        text = "while a replica is missing, 0.8 raises Unconfirmed for repairs such as a retry, with"
        found += _about([f"durability={store.confirmations.default.name}"], text, "repeat them when it is back")
    text = "most breaking changes of 0.8 leave no trace in a mesh, so also read the changelog"
    return [*found, Finding("upgrade", "note", text)]


def _about(names: Iterable[str], text: str, step: str, verdict: Verdict = "note") -> list[Finding]:
    listed = ", ".join(sorted(set(names)))
    return [Finding("upgrade", verdict, f"{text}: {listed}", step)] if listed else []


async def _declarations(store: Store, keys: Keys, agents: list[AgentInfo]) -> AsyncIterator[list[Finding]]:
    tasks = {name for agent in agents for name in agent.capabilities}
    workflows = {name for agent in agents for name in agent.fields.get("workflows", "").split()}
    functions: list[tuple[Kind, str]] = [("capability", name) for name in tasks]
    functions += [("workflow", name) for name in workflows]
    # A call that left out a required parameter has always failed.
    clashes = [
        f"{found.name}({name}=)"
        for found in await read_interfaces(store, keys, functions)
        for name in (_OF_TASKS if found.kind == "capability" else _OF_RUNS)
        if f"{name}?" in found.takes.split(", ")
    ]
    text = "0.8 fails a call by name with a keyword that is both an option and a parameter"
    yield _about(clashes, text, "in such calls, pass the arguments as a dict, and any options after it")
    roles = [parts[0] for agent in agents for parts in map(role_parts, queues_of(agent)) if parts]
    text = "0.8 gives no result if a missing role could change a vote or collection, and agents have the roles"
    yield _about(roles, text, 'to accept fewer roles, pass missing="ignore" or at_least=1')
    # Release 0.7 does not store the retention of workflows.
    endings = await Endings(store, keys).stored()
    kept = [name for name in tasks if f"{name} retention" in endings]
    yield _about(kept, "0.8 also applies retention= to the replaced tasks of", "check that Redis has the memory")
    limited = tasks.intersection(fields_of(await store.look("HGETALL", keys.gated))) if keys.shards > 1 else ()
    text = "0.8 keeps the ID, chunks and progress of a limited task on its original, for"
    yield _about(limited, text, "if your code uses the task work~<id>, use the original task instead")
    paused = await Registry(store, keys).paused({name.partition("@")[0] for name in workflows} - tasks)
    yield _about(paused, "0.8 rejects mesh.pause for a workflow, as for", "pause its runs and its schedule instead")
    large = [name for name in workflows if (at := name.partition("@")[2]).isdecimal() and int(at) > MAX_VERSION]
    yield _about(large, "0.8 rejects a workflow version above 2^53", "use a smaller version", "fault")


def _schedules(records: list[ScheduleRecord], overview: Overview) -> Iterator[Finding]:
    stale = {record.name for record in records if is_stale(record, overview.agents)}
    text = "0.8 stops the schedules that were deleted from the code"
    yield from _about(stale, text, "to keep one, create it with mesh.schedule")
    records = [record for record in records if record.name not in stale]
    declared = {name for agent in overview.agents for name in agent.schedules}
    for cron in sorted({record.fields.get("cron", "") for record in records} - {""}):
        try:
            Recurrence(cron).check()
        except InvalidSchedule as error:
            names = {record.name for record in records if record.fields.get("cron") == cron}
            yield from _about(names & declared, "0.8 cannot start the agent that declares", str(error), "fault")
            yield from _about(names - declared, "0.8 keeps firing, but rejects the call that creates", str(error))
    text = "0.8 rejects unique= or debounce= with a payload and no key, and these schedules seem to have none"
    step = "pass key=, unless the capability's name is already their explicit key"
    yield from _about([record.name for record in records if _has_no_key(record)], text, step)
    erasable = [record.name for record in records if "headers" in record.fields and "declared" not in record.fields]
    text = "0.8 lets erase remove the schedules that have its header, which can be"
    yield from _about(erasable, text, "omit the header from a schedule that must survive")


def _has_no_key(record: ScheduleRecord) -> bool:
    """Release 0.7 stored the capability's name as the default key. A debounce that collects needs no key."""
    fields = record.fields
    words = fields.get("unique", fields.get("debounce", "")).split(" ", 3)
    is_default = words[3:] == [record.target] and "key" not in fields
    return is_default and words[2] != "1" and fields.get("input", "{}") != "{}"
