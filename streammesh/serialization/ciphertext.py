"""The stored form of `streammesh.Encrypted`, and how the engine finds it. Nothing here needs a key."""

from __future__ import annotations

import re
import typing
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

from streammesh.errors import InvalidPayload
from streammesh.serialization.annotations import hints_of, is_typed_dict, members
from streammesh.serialization.pydantic_models import ARRAYS, fields_of
from streammesh.serialization.value_errors import ValueMismatch

#: The format's version, the ID of the key, and the output of AES-SIV in URL-safe base64.
_TOKEN = re.compile(r"v1\.[0-9a-f]{8}\.[A-Za-z0-9_-]{22,}={0,2}")
_KEY_ID_IN_JSON = re.compile(rb'\{"encrypted":"v1\.([0-9a-f]{8})\.')


@dataclass(frozen=True, init=False)
class Ciphertext:
    """The base of `Encrypted`."""

    encrypted: str

    def __init__(self, encrypted: str) -> None:
        if not _is_token(encrypted):
            raise InvalidPayload("Encrypted(…) takes only stored ciphertext; use Encrypted.of(value) to encrypt")
        object.__setattr__(self, "encrypted", encrypted)

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        Encryption.imported = True


class Encryption:
    """Lets a process that has never imported `Encrypted` skip all checks for it."""

    imported: ClassVar[bool] = False


def ciphertext_schema() -> dict[str, Any]:
    """Return the JSON Schema with which a gateway rejects a plain value before it is stored."""
    about = "Ciphertext from streammesh.Encrypted.of(). Never send the plain value."
    token = {"type": "string", "pattern": f"^{_TOKEN.pattern}$", "description": about}
    return {
        "type": "object",
        "properties": {"encrypted": token},
        "required": ["encrypted"],
        "additionalProperties": False,
    }


def _is_token(value: object) -> bool:
    return isinstance(value, str) and bool(_TOKEN.fullmatch(value))


def is_encrypted(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Ciphertext)


def build_encrypted(kind: type[Ciphertext], annotation: Any, value: Any) -> Any:
    """Deserialize a value whose plain form has the type ``annotation``. Raises ValueMismatch."""
    if not (type(value) is dict and len(value) == 1 and _is_token(value.get("encrypted"))):
        raise ValueMismatch("expected an encrypted value; pass Encrypted.of(value)")
    built = kind(**value)
    # Not a field, because it is neither stored nor compared.
    object.__setattr__(built, "_annotation", annotation)
    return built


def mentions_encrypted(annotation: Any) -> bool:
    """Return whether an annotation has `Encrypted` at any depth."""
    pending, seen = [annotation] if Encryption.imported else [], dict[int, Any]()
    while pending:
        for member in members(pending.pop()):
            kind = typing.get_origin(member) or member
            if is_encrypted(kind):
                return True
            if id(member) not in seen:
                pending += typing.get_args(member)
            if isinstance(kind, type) and id(kind) not in seen:
                if fields := getattr(kind, "__pydantic_fields__", None):
                    pending += (field.annotation for field in fields.values())
                elif fields_of(kind) or is_typed_dict(kind) or hasattr(kind, "_fields"):
                    pending += hints_of(kind)[0].values()
            seen |= {id(member): member, id(kind): kind}
    return False


def key_ids_in_json(text: bytes) -> set[str]:
    return {id.decode() for id in _KEY_ID_IN_JSON.findall(text)}


def key_ids_in(value: Any) -> Iterator[str]:
    """Yield the key ID of each `Encrypted` in a value, its collections, models and dataclasses."""
    pending, seen = [value], set[int]()
    while pending:
        if id(item := pending.pop()) in seen:
            continue
        seen.add(id(item))
        if isinstance(item, Ciphertext):
            yield item.encrypted.split(".")[1]
        elif isinstance(item, (dict, set, frozenset, *ARRAYS)):
            pending += item.values() if isinstance(item, dict) else item
        elif fields := fields_of(type(item)):
            stored = getattr(item, "__dict__", None)
            # Reading an attribute of an ORM model could query its database.
            pending += (stored.get(name) if stored else getattr(item, name, None) for name in fields)
