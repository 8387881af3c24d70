"""Finds the updates that a retry or fork continues. Each gets an open record, so that a resent ID joins it."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from typing import Any

from streammesh.errors import PayloadError
from streammesh.runs.engine.journal_records import Record, accepted_mark, of_kind, update_id
from streammesh.serialization import codec


def update_digest(signal: str, payload: Any) -> str:
    """Return what tells a resent update from another update with the same ID."""
    return codec.digest(codec.encode([signal, payload], sort=True))


def continued_updates(records: Sequence[Record], remembered: Container[str] = ()) -> dict[str, str]:
    """Return the digests, by ID, of the updates that the ``records`` do not show as accepted, or that are remembered.

    The journal does not show a rejection. A replay answers such an update again.
    """
    marks = {mark["name"] for mark in of_kind("patched", records)}
    digests = {}
    for record in of_kind("signal", records):
        signal, payload = record["name"], record["payload"]
        if (id := update_id(signal, payload)) and (id in remembered or accepted_mark(signal, id) not in marks):
            digests[id] = ""
            with suppress(PayloadError):
                digests[id] = update_digest(signal, payload)
    return digests
