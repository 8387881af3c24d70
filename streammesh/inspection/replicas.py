"""Reads how many replicas each primary of a mesh has, for the metrics and `streammesh doctor`."""

from __future__ import annotations

import re
from collections.abc import Mapping

from streammesh.errors import ConfigError
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: A replica reports to its primary every second. Redis lists a silent one as online for a minute.
MAX_LAG_S = 5


def replicas_in_sync(info: Mapping[str, str]) -> int | None:
    """Count the replicas in a primary's INFO fields that are online and not silent. Return None if it hides them."""
    if "connected_slaves" not in info:
        return None
    listed = [text for name, text in info.items() if re.fullmatch(r"slave\d+", name)]
    behind = [
        text
        for text in listed
        if re.search(r"\bstate=(?!online)", text)
        or any(int(lag) > MAX_LAG_S for lag in re.findall(r"\blag=(\d+)", text))
    ]
    return int(info["connected_slaves"]) - len(behind)


async def read_replicas(store: Store, keys: Keys) -> dict[str, int]:
    """Return the replicas in sync by the name of each primary that holds a shard and reports them."""
    try:
        servers = await store.server_info()
    except ConfigError:
        return {}
    owners = {store.servers.owner(keys.prefix(shard)) for shard in range(keys.shards)}
    counts = {store.server_name(server): replicas_in_sync(info) for server, info in servers.items() if server in owners}
    return {name: count for name, count in counts.items() if count is not None}
