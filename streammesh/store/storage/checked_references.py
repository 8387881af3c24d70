"""Enforces one rule: a script writes a reference only if its large value is complete and registered.

Redis can lose a value between the upload and the reference, in a restart or a failover. A script argument that contains
a reference is therefore a `WithReference`, which keeps the means to upload the value again. `Store.run` makes the
script check those values before its first write, and raises `ValuesLost`. The writer recovers with `uploading_again`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol, TypeVar

from streammesh.errors import MeshError
from streammesh.serialization.large_reference import LargeValue

#: A script's error reply starts with this word, followed by the IDs of the lost values.
_LOST = "VALUESLOST"

_Result = TypeVar("_Result")


class Upload(Protocol):
    """A stored value whose reference is about to be written."""

    large: LargeValue

    async def repeat(self) -> None:
        """Store the value again, which changes ``large``."""


class WithReference(bytes):
    """A field or journal record that contains the reference of ``upload``. Pass it to `Store.run` unchanged."""

    upload: Upload
    _reference: bytes

    @classmethod
    def of(cls, upload: Upload, text: bytes | None = None) -> WithReference:
        """Mark ``text``, which is the bare reference by default."""
        reference = upload.large.text.encode()
        made = cls(reference if text is None else text)
        made.upload, made._reference = upload, reference
        return made

    def current(self) -> bytes:
        """Return the text with the reference of the latest upload."""
        return bytes(self).replace(self._reference, self.upload.large.text.encode(), 1)


class ValuesLost(MeshError):
    """A script wrote nothing, because it did not find the values of ``uploads``.

    This is not a StoreUnavailable, so a batch is split until the other items have been written.
    """

    def __init__(self, uploads: Sequence[Upload]) -> None:
        super().__init__(f"Redis has lost the large value {uploads[0].large.id} before its reference was written")
        self.uploads = uploads

    async def upload_again(self) -> None:
        for upload in self.uploads:
            await upload.repeat()


async def uploading_again(write: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
    """Call ``write`` until its script finds every large value."""
    while True:
        try:
            return await write(*args)
        except ValuesLost as error:
            lost = error
        await lost.upload_again()


async def run_checked(run: Callable[[list[Any]], Awaitable[_Result]], args: Sequence[Any]) -> _Result:
    """Call ``run`` with the current ``args``, followed by the IDs of the values to check. Raises ValuesLost."""
    uploads = [arg.upload for arg in args if type(arg) is WithReference]
    plain = [arg.current() if type(arg) is WithReference else arg for arg in args]
    try:
        return await run([*plain, " ".join(upload.large.id for upload in uploads)])
    except MeshError as error:
        ids = str(error).partition(_LOST)[2]
        if lost := [upload for upload in uploads if upload.large.id in ids]:
            raise ValuesLost(lost) from None
        raise


def kept_bytes(text: bytes) -> int:
    """Return the size of ``text``, including the value that it keeps in memory."""
    return len(text) + text.upload.large.size if type(text) is WithReference else len(text)


def current_text(text: bytes) -> str:
    """Return ``text`` as the latest script call has sent it."""
    return (text.current() if type(text) is WithReference else text).decode()
