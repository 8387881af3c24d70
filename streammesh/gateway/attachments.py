"""The message history and push configurations of a call.

They are stored alongside the call's record and not in it, so credentials reach no payload, journal or archive.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of
from streammesh.wire.durability import PRIMARY

if TYPE_CHECKING:
    from streammesh import Mesh

#: The history keeps this many turns. A turn is a caller's message and the question that it answers.
HISTORY_TURNS = 50


@dataclass(frozen=True, slots=True)
class PushConfig:
    """Where to send a call's notifications."""

    id: str
    url: str = field(repr=False)
    token: str = field(default="", repr=False)
    scheme: str = ""
    credentials: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class Attached:
    """A snapshot of what is stored for one call."""

    fields: dict[str, str] = field(repr=False)

    def history(self) -> list[dict[str, Any]]:
        turns = sorted((int(number), turn) for number, turn in self._with_prefix("message ").items())
        return [message for _, turn in turns for message in codec.decode_object(turn)["messages"]]

    def has_message(self, message_id: str) -> bool:
        return f"seen {digest(message_id)}" in self.fields

    def question_of(self, message_id: str) -> str | None:
        """Return the key of the question that an earlier request with this message ID tried to answer."""
        return self.fields.get(f"answers {digest(message_id)}")

    def configs(self) -> dict[str, PushConfig]:
        stored = sorted(self._with_prefix("push ").items())
        return {id: PushConfig(**codec.decode_object(text)) for id, text in stored}

    def _with_prefix(self, prefix: str) -> dict[str, str]:
        return {name.removeprefix(prefix): value for name, value in self.fields.items() if name.startswith(prefix)}


class Attachments:
    """Reads and changes `Attached`. The caller must have checked who owns the call."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    async def read(self, id: str) -> Attached:
        return Attached(fields_of(await self._mesh.store.command("HGETALL", self._mesh.keys.attached(id))))

    async def change(self, id: str, operation: str, name: str, value: str | bytes = "", limit: int = 0) -> str:
        """Run one operation of `call_attach.lua`, and return its reply."""
        keys = self._mesh.keys
        args = ["run" if id.startswith("r-") else "task", id, operation, name, value, limit]
        # A missing replica must not fail a push, which would then be sent again.
        level = PRIMARY if operation in ("lock", "unlock", "sent") else None
        return str(await self._mesh.store.run("call_attach", [keys.prefix(keys.shard_of(id))], args, durability=level))

    async def add_turn(self, id: str, message_id: str, messages: list[dict[str, Any]]) -> None:
        turn = codec.encode({"messages": messages}, what="message")
        await self.change(id, "message", digest(message_id), turn, HISTORY_TURNS)


def digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
