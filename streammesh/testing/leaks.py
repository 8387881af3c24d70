"""Finds keys that a test leaves behind without a time to live."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    # Only for the type checker: a test session that uses no fixture of these should not pay for the client.
    from streammesh import Mesh


#: The keys of a mesh that may stay without a TTL, by the first word after the prefix.
_STANDING = """
meta clock caps cap offers agents members events refused control broadcast sweep inboxes tasks due dead letters runs
workflows auctions votes topic topics gated limits limit weights arrivals ended started tally halted-runs failed-runs
totals bulks
"""
STANDING = frozenset(_STANDING.split())


async def _keys(mesh: Mesh) -> list[str]:
    found: set[str] = set()
    for shard in range(mesh.keys.shards):
        cursor = "0"
        while True:
            cursor, some = await mesh.store.command(
                "SCAN", cursor, "MATCH", mesh.keys.prefix(shard) + "*", "COUNT", 1000
            )
            found.update(some)
            if str(cursor) == "0":
                break
    return sorted(found)


async def leaked_keys(mesh: Mesh) -> list[str]:
    """The leftovers of a mesh that nobody will ever remove, in words: unfinished tasks, and keys that lack a TTL."""
    leaks = []
    keys = await _keys(mesh)
    ttls = await mesh.store.commands([("PTTL", key) for key in keys])
    for key, ttl in zip(keys, ttls, strict=True):
        if ttl != -1:
            continue
        word, _, rest = key.partition("}:")[2].partition(":")
        if word == "task":
            state = await mesh.store.command("HGET", key, "state")
            leaks.append(f"task {rest} is {state}, without a TTL")
        elif word == "run":
            state = await mesh.store.command("HGET", key, "state")
            leaks.append(f"run {rest} is {state}, without a TTL")
        elif word in ("inbox", "mail") and await mesh.store.command("ZSCORE", f"{mesh.keys.prefix()}vanished", rest):
            # Of an agent that has died: the next sweep clears it.
            continue
        elif word not in STANDING:
            leaks.append(f"{key} has no TTL")
        elif word in ("tasks", "runs", "due"):
            count = await mesh.store.command("ZCARD" if word == "due" else "XLEN", key)
            if count:
                leaks.append(f"{key} holds {count} that nobody has finished")
    return leaks
