"""Applies a form once, however often and to whichever console process it is sent.

The first request claims a digest of the form's address, ID and content, and replaces the claim with its response.
A response can hold users' data, so it is encrypted with a key that only the sender of the form can derive.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256, shake_256

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import MeshError, ServerFull, StoreUnavailable
from streammesh.web.console import Console
from streammesh.web.guard import form_of, input_of
from streammesh.wire.names import new_id

#: A refusal is kept only for the second half of a double click.
KEPT_S, REFUSAL_KEPT_S = 24 * 3600, 2
WAIT_FOR_FIRST_S, POLL_INTERVAL_S = 10.0, 0.1


def action_id(request: Request) -> str:
    """Return an idempotency key for work that the form sends to a run. It also holds if the work then fails."""
    digest = sha256(f"id {_secret(request)}".encode()).hexdigest()[:24]
    return digest if "form_id" in dict(form_of(request)) else new_id()


def _secret(request: Request) -> str:
    return json.dumps([request.scope["path"], request.url.query, sorted(input_of(request), key=lambda field: field[0])])


async def apply_once(console: Console, request: Request, act: Callable[..., Awaitable[Response]]) -> Response:
    """Return the response of `act`, or of the first request with this form. A refused form may be sent again."""
    # The key in an answer link's address is a form ID. A script may send none.
    if "form_id" not in dict(form_of(request)) and "streammesh.link" not in request.scope:
        return await act(console, request)
    secret, store = _secret(request), console.mesh.store
    key, claim = console.mesh.keys.console("form", sha256(secret.encode()).hexdigest()), secrets.token_hex(12)
    deadline = time.monotonic() + WAIT_FOR_FIRST_S
    # A full hosted server may refuse the claim, and an operator must still be able to delete things.
    with suppress(ServerFull):
        # The store repeats a command whose reply was lost, so a request can find its own claim.
        while (found := await store.command("SET", key, claim, "NX", "GET", "EX", KEPT_S)) not in (None, claim):
            first, _, sealed = found.partition(" ")
            if sealed:
                console.forget()
                return Response(*json.loads(zlib.decompress(_masked(bytes.fromhex(sealed), first + secret))))
            if time.monotonic() > deadline:
                raise StoreUnavailable("this form was sent before, and that request is still running or has failed")
            await asyncio.sleep(POLL_INTERVAL_S)
    try:
        response = await act(console, request)
    except MeshError as error:
        # After an outage the claim stays, because the outcome is unknown.
        if isinstance(error, ServerFull) or not isinstance(error, StoreUnavailable):
            await store.command("DEL", key)
        raise
    plain = json.dumps([bytes(response.body).decode(), response.status_code, dict(response.headers)])
    result = f"{claim} {_masked(zlib.compress(plain.encode()), claim + secret).hex()}"
    with suppress(MeshError):
        await store.command("SET", key, result, "EX", KEPT_S if response.status_code < 400 else REFUSAL_KEPT_S)
    return response


def _masked(data: bytes, secret: str) -> bytes:
    """Encrypt or decrypt `data` with SHAKE-256 as a stream cipher. Each secret encrypts only one response."""
    return bytes(a ^ b for a, b in zip(data, shake_256(secret.encode()).digest(len(data)), strict=True))
