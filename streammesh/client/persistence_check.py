"""Rejects a single server that would provably lose accepted work in a crash."""

from __future__ import annotations

from streammesh.client.under_test import in_ci, in_test
from streammesh.errors import ServerUnfit
from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def check_persistence(store: Store, keys: Keys) -> bool:
    """Return whether the mesh passes the check, or has passed it before. Raises ServerUnfit.

    False means that the client is exempt or that the server hides its settings. Neither counts as a pass.
    """
    if not store.is_real_server or store.servers.primaries is not None or in_test() or in_ci():
        return False
    reads = [("HGET", keys.meta, "persistence"), ("INFO", "persistence"), ("INFO", "replication")]
    recorded, *sections = await store.commands(reads, strict=False)
    info = dict(line.partition(":")[::2] for text in sections if isinstance(text, str) for line in text.splitlines())
    has_aof, replicas = info.get("aof_enabled") == "1", info.get("connected_slaves")
    # After a pass, a missing replica must not stop processes from starting.
    if recorded == "checked" or has_aof or replicas not in ("0", None):
        return True
    # A provider that hides CONFIG may keep a log or replicas that INFO does not show.
    if replicas is None or fields_of(await store.ask(None, "CONFIG", "GET", "appendonly")).get("appendonly") != "no":
        return False
    raise ServerUnfit(
        f"the server at {store.where} has no append-only file and no replica, so a crash would lose accepted work. "
        "First run CONFIG SET appendonly yes, and wait until INFO persistence shows aof_rewrite_in_progress:0 and "
        "aof_rewrite_scheduled:0. Then add `appendonly yes` to its configuration file, or `--appendonly yes` to its "
        "command. Do not skip the first step: a restart with that setting alone empties Redis. To accept the risk, "
        "as in development, add ?durability=primary to the URL"
    )
