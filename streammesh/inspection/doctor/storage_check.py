"""The health of the external storage, for `streammesh doctor` and the metrics."""

from __future__ import annotations

from typing import NamedTuple

from streammesh.errors import StorageUnavailable
from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.overview import Overview
from streammesh.store.lenient_replies import fields_of, whole
from streammesh.store.storage.guarded_storage import GuardedStorage
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


class StorageHealth(NamedTuple):
    """The failed storage calls of all agents and clients so far, and the current error of each live agent with one."""

    errors: int
    failing: dict[str, str]


async def read_storage_health(store: Store, keys: Keys, overview: Overview) -> StorageHealth:
    state = fields_of(await store.look("HGETALL", keys.storage))
    failing = {agent.id: state[name] for agent in overview.agents if (name := f"failing {agent.id}") in state}
    return StorageHealth(whole(state.get("errors")), failing)


async def examine_storage(store: Store, keys: Keys, overview: Overview) -> list[Finding]:
    """Report the agents that cannot use the storage. This reads only Redis, so it needs no storage setting."""
    by_error: dict[str, list[str]] = {}
    for agent, error in (await read_storage_health(store, keys, overview)).failing.items():
        by_error.setdefault(error, []).append(agent)
    return [
        Finding(
            "storage",
            "fault",
            f"{agents[0]}{f' and {len(agents) - 1} more' * (len(agents) > 1)} cannot use the storage: {error}",
            "repair the storage or the agent's storage setting; waiting work then continues",
        )
        for error, agents in by_error.items()
    ]


async def probe_storage(store: Store) -> list[Finding]:
    """Try each kind of call on this process's storage, if it has one."""
    if not isinstance(storage := store.external, GuardedStorage):
        return []
    try:
        await storage.probe()
        lag = await storage.unguarded.lag()
    except StorageUnavailable as error:
        fix = "check STREAMMESH_STORAGE_URL in this shell; agents need permission to put, get, list and delete"
        return [Finding("storage", "fault", f"from this machine, {error}", fix)]
    replica = "; it has an asynchronous replica, so large values stay in Redis" if lag else ""
    return [Finding("storage", "ok", f"this machine can put, get, list and delete in {storage.where}{replica}")]
