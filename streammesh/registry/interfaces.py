"""Publishes and reads the schemas and docstrings of capabilities and workflows.

Agents write them at startup, in separate keys, so heartbeats and capability lists never carry them. If agents disagree,
the one that started last wins.

Callers see the input schema `described`, and gateways enforce `accepted`. Release 0.3 stored one for both, as `input`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.store import Store
from streammesh.text.printable import logger
from streammesh.wire.keys import Keys
from streammesh.wire.text_checks import truncated

Kind = Literal["capability", "workflow"]
#: A larger schema is not published.
MAX_SCHEMA_BYTES = 256 * 1024
MAX_DESCRIPTION_CHARS = 16_000
#: The end of `input` if the other fields are valid. Without it, `input` is a schema that release 0.3 has stored.
_CURRENT = "\n"

_log = logger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Interface:
    """How to call a capability or a ``workflow[@version]``. ``takes`` lists the parameter names."""

    kind: Kind
    name: str
    input: dict[str, Any] | None = None
    description: str = ""
    takes: str = ""
    output: dict[str, Any] | None = None
    #: Whether a reader found the name published, even if its schemas are missing.
    published: bool = False
    #: The input schema that gateways enforce. Unlike ``input``, it allows coercions.
    accepted: dict[str, Any] | None = None


async def publish(store: Store, keys: Keys, interfaces: Iterable[Interface]) -> None:
    """Store the interfaces in one round trip."""
    commands = []
    for interface in interfaces:
        schemas = (
            *("input", _CURRENT),
            *("described", _encoded(interface, "input", MAX_SCHEMA_BYTES)),
            # Aliases and scalar rules make this schema several times as long.
            *("accepted", _encoded(interface, "accepted", 4 * MAX_SCHEMA_BYTES)),
            *("output", _encoded(interface, "output", MAX_SCHEMA_BYTES)),
        )
        description = truncated(interface.description, MAX_DESCRIPTION_CHARS)
        key = keys.interface(interface.kind, interface.name)
        commands.append(("HSET", key, *schemas, "description", description, "takes", interface.takes))
    await store.commands(commands)


async def unpublish(store: Store, keys: Keys, name: str) -> bool:
    """Delete the interfaces of a capability and of all versions of a workflow. Return whether there were any."""
    workflows = await store.command("SMEMBERS", keys.workflows())
    versions = [keys.interface("workflow", known) for known in workflows if known.partition("@")[0] == name]
    return bool(await store.command("DEL", keys.interface("capability", name), *versions))


async def read_interface(store: Store, keys: Keys, kind: Kind, name: str) -> Interface:
    """Return the published interface. Its ``input`` is None if the schema is missing, too large or outdated."""
    return (await read_interfaces(store, keys, [(kind, name)]))[0]


async def read_interfaces(store: Store, keys: Keys, names: Sequence[tuple[Kind, str]]) -> list[Interface]:
    """Read several interfaces in one round trip."""
    reads = [(("HGETALL", keys.interface(kind, name)), ("HMGET", keys.cap(name), "takes")) for kind, name in names]
    replies = await store.commands([command for pair in reads for command in pair])
    interfaces = []
    for (kind, name), stored, card in zip(names, replies[::2], replies[1::2], strict=True):
        fields = fields_of(stored)
        published = bool(fields)
        # After a rollback, an older release updates the capability's parameter names but not its schema.
        if kind == "capability" and list_of(card) != [fields.get("takes")]:
            fields = {}
        inputs = ("described", "accepted") if fields.get("input", "").endswith(_CURRENT) else ("input", "input")
        input, accepted, output = (_decoded(fields.get(field, "")) for field in (*inputs, "output"))
        description, takes = fields.get("description", ""), fields.get("takes", "")
        interfaces.append(Interface(kind, name, input, description, takes, output, published, accepted))
    return interfaces


def _encoded(interface: Interface, part: Literal["input", "accepted", "output"], limit: int) -> bytes:
    schema = getattr(interface, part)
    try:
        return codec.encode(schema, limit=limit) if schema else b""
    except PayloadError:
        _log.warning(
            "the %s schema of %s is over %d bytes or is not JSON, so gateways and the console cannot use it; "
            "use smaller types",
            part,
            interface.name,
            limit,
        )
        return b""


def _decoded(text: str) -> dict[str, Any] | None:
    with suppress(PayloadError):
        return codec.decode_object(text) or None
    return None
