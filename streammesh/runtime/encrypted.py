"""`Encrypted`. The engine imports only its base, `serialization.ciphertext`."""

from __future__ import annotations

import base64
import typing
from collections.abc import Iterable
from contextlib import suppress
from types import GenericAlias
from typing import Any, Generic, TypeVar, cast

from streammesh.errors import ConfigError, InvalidPayload
from streammesh.runtime.encryption_keys import ciphers
from streammesh.runtime.protected_tasks import in_workflow
from streammesh.serialization import codec
from streammesh.serialization.annotations import name_of
from streammesh.serialization.ciphertext import Ciphertext, build_encrypted, ciphertext_schema
from streammesh.serialization.value_builders import shape_of, unwrapped
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Encrypted(Ciphertext, Generic[T_co]):
    """A value that holds only ciphertext, so Redis, the archive and the logs never get the plain value.

    Annotate a parameter, result or field as ``Encrypted[str]``, or with any other serializable type. The keys come from
    ``STREAMMESH_ENCRYPTION_KEYS``, or from the file that ``STREAMMESH_ENCRYPTION_KEYS_FILE`` names. Needs the
    ``encryption`` extra. Its JSON is ``{"encrypted": "…"}``, and ``Encrypted[str](**json)`` rebuilds it.
    """

    @classmethod
    def of(cls, value: T) -> Encrypted[T]:
        """Encrypt ``value`` with the first key. Equal values give equal ciphertext.

        Raises ConfigError in workflow code or without a key, and InvalidPayload if the value cannot be serialized.
        """
        _check_outside_workflow("Encrypted.of()")
        id, cipher = next(iter(ciphers().items()))
        plain = codec.encode(value, what="value to encrypt", limit=codec.MAX_VALUE_BYTES, sort=True)
        token = f"v1.{id}.{base64.urlsafe_b64encode(cipher.encrypt(plain, None)).decode()}"
        return cast("Encrypted[T]", build_encrypted(cls, _annotation_of(value), {"encrypted": token}))

    def reveal(self) -> T_co:
        """Decrypt the value, and deserialize it as the annotated type.

        Raises ConfigError in workflow code or without the key, and InvalidPayload if the value is damaged or has
        another type.
        """
        _check_outside_workflow("reveal()")
        _, id, data = self.encrypted.split(".")
        cipher = ciphers([id])[id]
        # `typing` sets the second attribute in a call such as Encrypted[Card](…).
        annotation = vars(self).get("_annotation", _plain_type(vars(self).get("__orig_class__")))
        from cryptography.exceptions import InvalidTag

        try:
            value = codec.decode_own(cipher.decrypt(base64.urlsafe_b64decode(data), None))
        except (InvalidTag, ValueError):
            raise InvalidPayload(f"the value that was encrypted with the key {id} is damaged; send it again") from None
        # The error of a validator may quote the value, so it is not even chained.
        with suppress(ValueMismatch, Unbuildable):
            return cast("T_co", shape.build(value) if (shape := shape_of(annotation)) else value)
        raise InvalidPayload(
            f"the encrypted value is not a valid {name_of(annotation)}; fix the sender or the annotation"
        )

    def __class_getitem__(cls, item: Any) -> Any:
        # Pydantic ignores the next method on a generic dataclass, but calls it on an `Annotated` marker.
        return typing.Annotated[cast(Any, super()).__class_getitem__(item), cls]

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        from pydantic_core import core_schema

        annotation = _plain_type(source)

        def as_json(value: Any) -> Any:
            return {"encrypted": value.encrypted} if isinstance(value, Encrypted) else value

        def build(value: Any, _: Any) -> Any:
            try:
                return build_encrypted(cls, annotation, as_json(value))
            except ValueMismatch as error:
                raise ValueError(str(error)) from None

        stored = core_schema.typed_dict_schema({"encrypted": core_schema.typed_dict_field(core_schema.str_schema())})
        written = core_schema.plain_serializer_function_ser_schema(as_json, return_schema=stored)
        return core_schema.no_info_wrap_validator_function(
            build, stored, serialization=written, metadata={"streammesh_encrypted": True}
        )

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: Any, handler: Any) -> dict[str, Any]:
        return ciphertext_schema()


def _plain_type(annotation: Any) -> Any:
    """Return the ``T`` of ``Encrypted[T]``."""
    return (*typing.get_args(unwrapped(annotation)), Any)[0]


def _check_outside_workflow(call: str) -> None:
    if in_workflow():
        raise ConfigError(
            f"{call} was called in workflow code, where a replay would depend on the keys, and the journal could get "
            "the plain value; call it in a step, a task or a client"
        )


def _annotation_of(value: Any) -> Any:
    """Describe a value's type, so that a handler that a test calls directly reveals the same classes."""
    kind = type(value)
    if kind is dict and value:
        return GenericAlias(dict, (_common_annotation(value), _common_annotation(value.values())))
    if kind is tuple and value:
        return GenericAlias(tuple, tuple(map(_annotation_of, value)))
    return GenericAlias(kind, _common_annotation(value)) if kind in (list, set, frozenset) and value else kind


def _common_annotation(items: Iterable[Any]) -> Any:
    """Items of different types stay JSON. A union could turn one type into another."""
    found = {*map(_annotation_of, items)}
    return found.pop() if len(found) == 1 else Any
