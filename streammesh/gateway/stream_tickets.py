"""Signs stream URLs for `EventSource`, which cannot send a token.

Each call has its own random signing key, which is stored and deleted with the call. Replicas need no shared secret.
"""

from __future__ import annotations

import hmac
import re
import secrets
import time

from streammesh.gateway.attachments import Attachments
from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls, public_errors
from streammesh.gateway.problems import BadRequest, UnknownCall

#: How long a ticket can open a stream. An open stream outlasts its ticket.
TICKET_LIFETIME_S = 300
_TICKET = re.compile(r"([0-9]{1,12})\.[0-9a-f]{64}")


def _ticket(key: str, expires: int) -> str:
    return f"{expires}.{hmac.digest(key.encode(), str(expires).encode(), 'sha256').hex()}"


async def issue_ticket(calls: Calls, caller: Caller, id: str) -> tuple[str, int]:
    """Return a ticket for the stream of the caller's call, and its expiry in seconds since the epoch."""
    await calls.view(caller, id)
    with public_errors():
        reply = await Attachments(calls.mesh).change(id, "key", "stream", secrets.token_hex(32))
    if reply == "missing":
        raise UnknownCall
    expires = int(time.time()) + TICKET_LIFETIME_S
    return _ticket(reply.removeprefix("key "), expires), expires


async def ticket_owner(calls: Calls, id: str, ticket: str) -> str:
    """Return the name of the call's owner. Raises BadRequest unless ``ticket`` is valid for this call."""
    if (parts := _TICKET.fullmatch(ticket)) and int(parts[1]) > time.time():
        with public_errors():
            key = await calls.records.stream_key(id)
            is_valid = key and hmac.compare_digest(ticket, _ticket(key, int(parts[1])))
            if is_valid and (record := await calls.records.read(id, None)):
                return record.owner
    raise BadRequest(403, "the stream URL is invalid or has expired; get a new URL with POST /v1/calls/ID/stream-url")
