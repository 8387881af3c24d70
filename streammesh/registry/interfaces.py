"""Publishes and reads the input schemas and docstrings of capabilities and workflows.

Agents write them at startup, in separate keys, so heartbeats and capability lists never carry them. If agents disagree,
the one that started last wins.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.text_checks import truncated

Kind = Literal["capability", "workflow"]
#: A larger schema is not published.
MAX_SCHEMA_BYTES = 16 * 1024
MAX_DESCRIPTION_CHARS = 4000


@dataclass(frozen=True, slots=True)
class Interface:
    """How to call a capability or a ``workflow[@version]``. ``takes`` lists the parameter names."""

    kind: Kind
    name: str
    input: dict[str, Any] | None = None
    description: str = ""
    takes: str = ""


async def publish(store: Store, keys: Keys, interfaces: Iterable[Interface]) -> None:
    """Store the interfaces in one round trip. If Redis is out of memory, the old ones remain."""
    commands = []
    for interface in interfaces:
        schema = b""
        with suppress(PayloadError):
            schema = codec.encode(interface.input, limit=MAX_SCHEMA_BYTES)
        description = truncated(interface.description, MAX_DESCRIPTION_CHARS)
        key = keys.interface(interface.kind, interface.name)
        commands.append(("HSET", key, "input", schema, "description", description, "takes", interface.takes))
    await store.commands(commands)


async def read_interface(store: Store, keys: Keys, kind: Kind, name: str) -> Interface:
    """Return the published interface. Its ``input`` is None if the schema is missing, too large or outdated."""
    stored, card = await store.commands([("HGETALL", keys.interface(kind, name)), ("HMGET", keys.cap(name), "takes")])
    fields = fields_of(stored)
    # After a rollback, an older release updates the capability's parameter names but not its schema.
    if kind == "capability" and list_of(card) != [fields.get("takes")]:
        return Interface(kind, name)
    schema = None
    with suppress(PayloadError):
        schema = codec.decode_object(fields.get("input", "")) or None
    return Interface(kind, name, schema, fields.get("description", ""), fields.get("takes", ""))
