"""The JSON Lines format of archived and exported runs, and their keys in the external storage.

A run is one line for its record, followed by one line for each journal record:

    {"run":"order-7","life":"mjn0a1b2","workflow":"ship","state":"succeeded",…,"records":2,"head":{…}}
    {"run":"order-7","life":"mjn0a1b2","seq":0,"record":{"what":"start",…}}
    {"run":"order-7","life":"mjn0a1b2","seq":1,"record":{"what":"end",…}}

``life`` distinguishes runs that had the same ID. Journal records are copied as text, so no value is encoded again.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from typing import NamedTuple

from streammesh.errors import InvalidPayload
from streammesh.runs.record import RunRecord
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.external_storage import ExternalStorage, safe_name
from streammesh.store.line_reader import LineReader

#: How many first lines `read_heads` reads concurrently.
CONCURRENT_READS = 16

_LIFE = re.compile(r'\{"what":"start","life":"([0-9a-z]+)"')
_RECORD_LINE = re.compile(r'\{"run":"(?:[^"\\]|\\.)*","life":"\w*","seq":\d+,"record":')
_RESULT = re.compile(rb'[{,]"result":"')


class ArchivedHead(NamedTuple):
    """The first line of the object ``key``. ``records`` is the number of lines that follow."""

    key: str
    life: str
    records: int
    head: RunRecord


class RunCopy(NamedTuple):
    """A run's record, and its journal records as JSON."""

    head: RunRecord
    texts: list[str]

    @property
    def life(self) -> str:
        """The token that orders the runs of one ID. Runs from key layout 1 have none, and get "0"."""
        found = _LIFE.match(self.texts[0]) if self.texts else None
        return found[1] if found else "0"

    @property
    def key(self) -> str:
        """The object key. A later run with this ID, or this run after a retry, has a key that sorts later."""
        return f"{folder_of(self.head.id)}/{self.life:0>9}-{self.head.fields.get('retries', ''):0>4}.jsonl"

    async def inlined(self, inline: Callable[[str], Awaitable[str]]) -> RunCopy:
        """Return a copy with large values in place of their references. A missing value keeps its reference."""

        async def whole(text: str) -> str:
            with suppress(InvalidPayload):
                return await inline(text)
            return text

        fields = dict(self.head.fields)
        if "result" in fields:
            fields["result"] = await whole(fields["result"])
        return RunCopy(RunRecord(self.head.id, fields), [await whole(text) for text in self.texts])

    def lines(self) -> Iterator[bytes]:
        """Yield the run's lines, each with its newline."""
        fields, name = self.head.fields, {"run": self.head.id, "life": self.life}
        summary = {column: fields.get(column) for column in ("state", "started_at", "finished_at")}
        first = name | {"workflow": self.head.workflow, **summary, "records": len(self.texts), "head": dict(fields)}
        yield json.dumps(first, separators=(",", ":")).encode() + b"\n"
        start = json.dumps(name, separators=(",", ":"))[:-1]
        for seq, text in enumerate(self.texts):
            # A result that another program wrote may have line breaks between its JSON tokens.
            text = text.replace("\n", " ").replace("\r", " ")
            yield f'{start},"seq":{seq},"record":{text}}}\n'.encode(errors="surrogateescape")


def folder_of(id: str) -> str:
    """Return the folder that holds every archived run with this ID."""
    return f"runs/{safe_name(id)}"


def parse_runs(lines: Iterable[bytes], source: str) -> Iterator[RunCopy]:
    """Yield the runs in ``lines``. Raises InvalidPayload, which names ``source``, if a run is damaged or incomplete."""
    texts = (line.decode(errors="surrogateescape").rstrip() for line in lines if line.strip())
    for text in texts:
        first = _first_line(text, "", source)
        run, id = RunCopy(first.head, []), first.head.id
        for seq in range(first.records):
            line = next(texts, "")
            found = _RECORD_LINE.match(line)
            if found is None or not found[0].endswith(f'"seq":{seq},"record":') or not line.endswith("}}"):
                raise InvalidPayload(f"{source} is damaged: journal record {seq} of run {id} is missing or incomplete")
            run.texts.append(line[found.end() : -1])
        yield run


def _first_line(text: str, key: str, source: str) -> ArchivedHead:
    try:
        first = json.loads(text)
        id, life, fields, count = first["run"], first["life"], first["head"], first["records"]
        if not isinstance(count, int) or not all(isinstance(value, str) for value in (id, life, *fields.values())):
            raise TypeError
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise InvalidPayload(f"{source} is damaged: expected the first line of a run, got {text[:80]!r}") from None
    return ArchivedHead(key, life, count, RunRecord(id, fields))


async def read_head(storage: ExternalStorage, key: str) -> ArchivedHead | None:
    """Return the first line of an object, or None if the object does not exist.

    The record has no ``result``, which can be large. Raises StorageUnavailable, or InvalidPayload if it is damaged.
    """
    if (blocks := await storage.read(key)) is None:
        return None
    async with aclosing(blocks):
        first = _first_line(await LineReader(blocks).line(_RESULT), key, f"the archived run {key} in {storage.where}")
    fields = {name: text for name, text in first.head.fields.items() if name != "result"}
    return first._replace(head=RunRecord(first.head.id, fields))


async def read_heads(
    storage: ExternalStorage,
    wanted: Callable[[str], bool] | None = None,
    on_damaged: Callable[[str, InvalidPayload], object] | None = None,
) -> AsyncIterator[ArchivedHead]:
    """Yield the first line of every archived run whose key is ``wanted``, in any order. See `read_head`.

    ``on_damaged`` receives the key and the error of each damaged object. Without it, the error is raised.
    """

    async def read(keys: list[str]) -> list[ArchivedHead]:
        heads = []
        outcomes = await asyncio.gather(*(read_head(storage, key) for key in keys), return_exceptions=True)
        for key, outcome in zip(keys, outcomes, strict=True):
            if isinstance(outcome, InvalidPayload) and on_damaged:
                on_damaged(key, outcome)
            elif isinstance(outcome, BaseException):
                raise outcome
            elif outcome is not None:
                heads.append(outcome)
        return heads

    batch: list[str] = []
    async for found in storage.list("runs"):
        if found.key.endswith(".jsonl") and (wanted is None or wanted(found.key)):
            batch.append(found.key)
        if len(batch) == CONCURRENT_READS:
            for head in await read(batch):
                yield head
            batch = []
    for head in await read(batch):
        yield head


async def fetch_run(storage: ExternalStorage, id: str) -> RunCopy | None:
    """Return the newest archived run with this ID, or None. Raises StorageUnavailable or InvalidPayload."""
    # A retried run's copy can be replaced between the listing and the read.
    for _ in range(3):
        keys = [found.key async for found in storage.list(folder_of(id)) if found.key.endswith(".jsonl")]
        if not keys:
            break
        if (data := await storage.get(max(keys))) is not None:
            return await _only_run(data, id, f"the archived run {max(keys)} in {storage.where}")
    return None


async def _only_run(data: bytes, id: str, source: str) -> RunCopy:
    runs = await in_own_thread(lambda: list(parse_runs(data.split(b"\n"), source)))
    if [run.head.id for run in runs] != [id]:
        raise InvalidPayload(f"{source} is damaged: it does not hold exactly the run {id}")
    return runs[0]
