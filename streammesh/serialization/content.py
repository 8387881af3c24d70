"""A result that a gateway presents as text, data or a file instead of as plain JSON."""

from __future__ import annotations

from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any, Literal

from streammesh.errors import InvalidPayload

_KIND: Literal["streammesh.content"] = "streammesh.content"


@dataclass(frozen=True, slots=True, init=False)
class Content:
    """Text, data or a file, which a gateway sends as MCP content or as an A2A part.

    Return one, or a list of them, from a handler or workflow. Pass exactly one of these arguments:

    - ``text``: A string.
    - ``data``: A JSON value other than None.
    - ``file``: Bytes, which are stored in the field ``base64`` and count toward the size limit of a result.
    - ``url``: The address of a file.

    ``media_type`` and ``name`` describe the content, such as ``"image/png"`` and ``"chart.png"``. Raises
    `InvalidPayload`.
    """

    text: str | None = None
    data: Any = None
    base64: str | None = None
    url: str | None = None
    media_type: str = ""
    name: str = ""
    #: Distinguishes the JSON form from other objects.
    kind: Literal["streammesh.content"] = _KIND

    def __init__(
        self,
        text: str | None = None,
        *,
        data: Any = None,
        file: bytes | None = None,
        url: str | None = None,
        media_type: str = "",
        name: str = "",
        base64: str | None = None,
        kind: Literal["streammesh.content"] = _KIND,
    ) -> None:
        if sum(value is not None for value in (text, data, file, url, base64)) != 1:
            raise InvalidPayload("Content takes exactly one of text=, data=, file= and url=; return a list for several")
        if file is not None:
            if not isinstance(file, bytes | bytearray | memoryview):
                raise InvalidPayload(f"Content(file=) takes bytes, got {type(file).__name__}; use path.read_bytes()")
            base64 = b64encode(file).decode()
        strings = {"text": text, "base64": base64, "url": url, "media_type": media_type or "", "name": name or ""}
        for field, value in strings.items():
            if value is not None and not isinstance(value, str):
                raise InvalidPayload(f"Content({field}=) takes a string, got {type(value).__name__}")
        for field, value in {**strings, "data": data, "kind": _KIND}.items():
            object.__setattr__(self, field, value)

    @property
    def file(self) -> bytes | None:
        """The bytes of the file, or None for other content."""
        return None if self.base64 is None else b64decode(self.base64)


def contents_of(value: Any) -> list[Content] | None:
    """Rebuild a decoded `Content` or a list of them. Return None for any other JSON value."""
    items = value if isinstance(value, list) else [value]
    if not items or not all(isinstance(item, dict) and item.get("kind") == _KIND for item in items):
        return None
    try:
        contents = [Content(**item) for item in items]
        for content in contents:
            b64decode(content.base64 or "", validate=True)
    except (InvalidPayload, TypeError, ValueError):
        return None
    return contents
