"""Requests to the relays of an SQL outbox. Operators and `erase` have no access to the database, so they ask a relay.

A request stays in Redis until a relay has answered it, even if its sender has given up.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.names import new_id

#: A relay ignores an older request to resend or dismiss, because its sender has reported that nothing happened.
RECOVER_S = 30.0
_POLL_S = 0.05


class Request(NamedTuple):
    """An open request. ``fields`` has its ``action``, and is empty if the request is unreadable."""

    outbox: str
    id: str
    age_s: float
    fields: Mapping[str, Any]


async def ask(store: Store, keys: Keys, outbox: str, fields: Mapping[str, Any], wait_s: float) -> dict[str, Any] | None:
    """Send a request, and return the answer, or None if none comes in time. A failure has the field ``error``."""
    id, until = new_id(), time.monotonic() + wait_s
    await _run(store, keys, outbox, "ask", id, codec.encode(fields, limit=codec.MAX_VALUE_BYTES))
    while (found := await store.command("GET", keys.outbox_answer(id))) is None:
        if time.monotonic() >= until:
            return None
        await asyncio.sleep(_POLL_S)
    await store.command("DEL", keys.outbox_answer(id))
    return codec.decode_object(found, limit=codec.MAX_VALUE_BYTES)


async def open_requests(store: Store, keys: Keys, outbox: str) -> list[Request]:
    """Return the requests for one outbox, oldest first."""
    if not await store.command("EXISTS", keys.outbox_requests(outbox)):
        return []
    listed = await store.run("outbox_request", [keys.prefix(), keys.outbox_requests(outbox)], ["list"])
    found = [Request(outbox, id, age_ms / 1000, _fields_of(text)) for id, age_ms, text in listed]
    return sorted(found, key=lambda request: -request.age_s)


async def answer(store: Store, keys: Keys, request: Request, result: Mapping[str, Any]) -> None:
    """Close a request."""
    await _run(store, keys, request.outbox, "answer", request.id, codec.encode(result, limit=codec.MAX_VALUE_BYTES))


async def _run(store: Store, keys: Keys, outbox: str, verb: str, id: str, body: bytes) -> None:
    named = [keys.prefix(), keys.outbox_requests(outbox), keys.outbox_answer(id)]
    await store.run("outbox_request", named, [verb, id, body])


def _fields_of(text: str) -> dict[str, Any]:
    try:
        return codec.decode_object(text, limit=codec.MAX_VALUE_BYTES)
    except PayloadError:
        return {}
