"""Streams a run in the archive's format (see `file_format`), with its large values in place of their references."""

from __future__ import annotations

import codecs
import json
import secrets
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from streammesh.runs.archive.file_format import StreamedRun
from streammesh.serialization.large_reference import LargeValue, reference_in
from streammesh.store.storage.external_storage import ExternalStorage
from streammesh.store.storage.value_chunks import UnreadableValue, value_chunks
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


class ValuePiece(bytes):
    """A piece of a large value. A storage that parses the lines skips these."""


class RunLines:
    """Writes the lines of one run.

    A value turns out to be corrupt only after its chunks were written. `of` therefore raises UnreadableValue, and the
    caller discards the output and starts again. The next attempt keeps that value's reference.
    """

    def __init__(self, store: Store, keys: Keys, storage: ExternalStorage | None) -> None:
        self._store = store
        self._keys = keys
        self._storage = storage
        #: The error of each value that stays a reference, by the value's ID.
        self.unreadable: dict[str, UnreadableValue] = {}

    async def of(self, run: StreamedRun) -> AsyncGenerator[bytes, None]:
        """Yield the lines in pieces of any length. Raises UnreadableValue or StoreUnavailable."""
        async with aclosing(self._first_line(run)) as pieces:
            async for piece in pieces:
                yield piece
        start, seq = json.dumps({"run": run.head.id, "life": run.life}, separators=(",", ":"))[:-1], 0
        async for text in run.texts:
            line = f'{start},"seq":{seq},"record":{text}}}'
            if large := reference_in(text):
                before, _, line = line.partition(large.text)
                yield _one_line(before.encode(errors="surrogateescape"))
                async with aclosing(self._value(large)) as chunks:
                    async for chunk in chunks:
                        yield ValuePiece(_one_line(chunk))
            yield _one_line(line.encode(errors="surrogateescape")) + b"\n"
            seq += 1

    async def _first_line(self, run: StreamedRun) -> AsyncGenerator[bytes, None]:
        fields, token = dict(run.head.fields), secrets.token_hex(16)
        # The marker describes a read, not the run.
        fields.pop("from_archive", None)
        if large := reference_in(fields.get("result", "")):
            fields["result"] = token
        summary = {column: fields.get(column) for column in ("state", "started_at", "finished_at")}
        first = {"run": run.head.id, "life": run.life, "workflow": run.head.workflow, **summary, "records": run.length}
        line = json.dumps(first | {"head": fields}, separators=(",", ":"))
        if large:
            before, _, line = line.partition(token)
            yield before.encode()
            async with aclosing(self._value(large)) as chunks:
                async for text in decoded(chunks):
                    yield ValuePiece(json.dumps(text)[1:-1].encode())
        yield line.encode() + b"\n"

    async def _value(self, large: LargeValue) -> AsyncGenerator[bytes, None]:
        started = False
        try:
            if large.id not in self.unreadable:
                async with aclosing(value_chunks(self._store, self._keys, self._storage, large)) as chunks:
                    async for chunk in chunks:
                        started = True
                        yield chunk
                return
        except UnreadableValue as error:
            self.unreadable[large.id] = error
            if started:
                raise
        yield large.text.encode()


async def decoded(pieces: AsyncIterator[bytes]) -> AsyncIterator[str]:
    """Decode UTF-8 in which a character can span two pieces."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="surrogateescape")
    async for piece in pieces:
        yield decoder.decode(piece)
    yield decoder.decode(b"", final=True)


def _one_line(data: bytes) -> bytes:
    # A result that another program wrote may have line breaks between its JSON tokens.
    return data.replace(b"\n", b" ").replace(b"\r", b" ")
