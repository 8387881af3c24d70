"""The JSON Lines format of archived and exported runs, and their keys in the external storage.

A run is one line for its record, followed by one line for each journal record:

    {"run":"order-7","life":"mjn0a1b2","workflow":"ship","state":"succeeded",…,"records":2,"head":{…}}
    {"run":"order-7","life":"mjn0a1b2","seq":0,"record":{"what":"start",…}}
    {"run":"order-7","life":"mjn0a1b2","seq":1,"record":{"what":"end",…}}

``life`` distinguishes runs that had the same ID. Journal records are copied as text, so no value is encoded again.
Each generation that has continued as new is an object in the same format, with the state ``continued``.
This module reads the format, and `run_writer` writes it.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import aclosing, asynccontextmanager, suppress
from typing import NamedTuple

from streammesh.errors import InvalidPayload, RunNotFound
from streammesh.runs.archive.line_reader import LineReader
from streammesh.runs.record import CONTINUED, RunRecord, is_generation
from streammesh.store.lenient_replies import whole
from streammesh.store.storage.external_storage import ExternalStorage, RunQuery, safe_name
from streammesh.wire.lives import is_derived

#: How many first lines `read_heads` reads concurrently.
CONCURRENT_READS = 16

_LIFE = re.compile(r'\{"what":"start","life":"([0-9a-z]+)"')
_RECORD_LINE = re.compile(r'\{"run":"(?:[^"\\]|\\.)*","life":"\w*","seq":\d+,"record":')
_GENERATION_SUFFIX = "-generation.jsonl"
_RESULT = re.compile(rb'[{,]"result":"')


class ArchivedHead(NamedTuple):
    """The first line of the object ``key``. ``records`` is the number of lines that follow."""

    key: str
    life: str
    records: int
    head: RunRecord


class StreamedRun(NamedTuple):
    """A run's record, and its ``length`` journal records as JSON, which can be read once."""

    head: RunRecord
    life: str
    length: int
    texts: AsyncIterator[str]
    #: For an archived run: returns the offset of the next line in its object.
    offset: Callable[[], int] = int


class RunCopy(NamedTuple):
    """A run's record, and its journal records as JSON."""

    head: RunRecord
    texts: list[str]

    @property
    def life(self) -> str:
        """See `life_of`."""
        return life_of(self.texts[0] if self.texts else "")


def life_of(first_record: str) -> str:
    """Return the token that tells apart the runs of one ID. Runs from key layout 1 have none, and get "0"."""
    found = _LIFE.match(first_record)
    return found[1] if found else "0"


def folder_of(id: str) -> str:
    """Return the folder that holds every archived run with this ID."""
    return f"runs/{safe_name(id)}"


def key_of(head: RunRecord, life: str) -> str:
    """Return the usual object key. Also see `place_of`."""
    if is_generation(head.fields):
        return f"{folder_of(head.id)}/{life:0>9}{_generation_suffix(head.fields.get('generation', '0'))}"
    return key_of_ending(head.id, life, head.fields.get("retries", ""))


def key_of_ending(id: str, life: str, retries: int | str) -> str:
    """Return the object key of a run that has ended after this many retries."""
    return f"{folder_of(id)}/{life:0>9}-{retries:0>4}.jsonl"


async def place_of(storage: ExternalStorage, head: RunRecord, life: str) -> tuple[str, bool]:
    """Return the key for this ending of a run, and whether the object is already there.

    After a restore of Redis, a run can end again with the same `key_of`. That ending gets its time in the name.
    """
    key, time = key_of(head, life), head.fields.get("finished_at", "")
    if not await storage.exists(key):
        return key, False
    with suppress(InvalidPayload):
        if (first := await read_head(storage, key)) is None or first.head.fields.get("finished_at", "") == time:
            return key, first is not None
    folder, _, name = key.rpartition("/")
    key = f"{folder}/" + name.replace("-", f"-ended-{re.sub('[^0-9]', '', time)}-", 1)
    return key, await storage.exists(key)


def _generation_suffix(generation: int | str) -> str:
    return f"--{generation:0>10}{_GENERATION_SUFFIX}"


async def generation_key(storage: ExternalStorage, id: str, generation: int) -> str:
    """Return the key of the newest archived generation with this number, or ''. Raises StorageUnavailable."""
    suffix = _generation_suffix(generation)
    keys = [item.key async for item in storage.list(folder_of(id)) if item.key.endswith(suffix)]
    return await _newest(storage, keys) if keys else ""


def stored_record(id: str, fields: dict[str, str]) -> RunRecord:
    """Return the record with these stored fields. Generations that 0.5 to 0.7 archived have a false ``retries``."""
    if fields.get("retries", "").endswith("-generation"):
        del fields["retries"]
        if "real_retries" in fields:
            fields["retries"] = fields.pop("real_retries")
    return RunRecord(id, fields)


def record_in_line(line: str, seq: int, id: str, source: str) -> str:
    found, end = _RECORD_LINE.match(line), line.rfind("}}")
    if found is None or not found[0].endswith(f'"seq":{seq},"record":') or end < 0 or line[end + 2 :].strip():
        raise InvalidPayload(f"{source} is damaged: journal record {seq} of run {id} is missing or incomplete")
    return line[found.end() : end + 1]


def parse_head(text: str, key: str, source: str) -> ArchivedHead:
    try:
        first = json.loads(text)
        id, life, fields, count = first["run"], first["life"], first["head"], first["records"]
        if not isinstance(count, int) or not all(isinstance(value, str) for value in (id, life, *fields.values())):
            raise TypeError
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise InvalidPayload(
            f"{source} is damaged: expected a JSON line that describes a run, got {text[:80]!r}"
        ) from None
    return ArchivedHead(key, life, count, stored_record(id, fields))


async def read_head(storage: ExternalStorage, key: str) -> ArchivedHead | None:
    """Return the first line of an object, or None if the object does not exist.

    The record has no ``result``, which can be large. Raises StorageUnavailable, or InvalidPayload if it is damaged.
    """
    if (blocks := await storage.read(key)) is None:
        return None
    async with aclosing(blocks):
        return _without_result(parse_head(await LineReader(blocks).line(_RESULT), key, _source(storage, key)))


def _without_result(first: ArchivedHead) -> ArchivedHead:
    fields = {name: text for name, text in first.head.fields.items() if name != "result"}
    return first._replace(head=RunRecord(first.head.id, fields))


def _source(storage: ExternalStorage, key: str) -> str:
    return f"the archived run {key} in {storage.where}"


async def read_heads(
    storage: ExternalStorage,
    wanted: Callable[[str], bool] | None = None,
    on_damaged: Callable[[str, InvalidPayload], object] | None = None,
    starts: Collection[str] = ("",),
    folder: str = "runs",
) -> AsyncIterator[ArchivedHead]:
    """Yield the first line of each ``wanted`` object of `ExternalStorage.list`, in any order. See `read_head`.

    ``on_damaged`` receives the key and the error of each damaged object. Without it, the error is raised.
    """
    keys = (found.key async for found in storage.list(folder, starts) if found.key.endswith(".jsonl"))
    chosen = (key async for key in keys if wanted is None or wanted(key))
    while batch := [key for _ in range(CONCURRENT_READS) if (key := await anext(chosen, None))]:
        for head in await _read_some(storage, batch, on_damaged):
            yield head


async def find_heads(
    storage: ExternalStorage, query: RunQuery, on_damaged: Callable[[str, InvalidPayload], object]
) -> AsyncIterator[ArchivedHead]:
    """Like `read_heads`, for at least the runs that match. A storage with an index yields the newest first."""
    if not storage.indexed:
        wanted = is_ending if query.states and CONTINUED not in query.states else None
        async for head in read_heads(storage, wanted, on_damaged, (safe_name(query.prefix).partition("~")[0],)):
            yield head
        return
    async for key, line in storage.find(query):
        if line is not None:
            yield parse_head(line, key, _source(storage, key))
        elif key.endswith(".jsonl"):
            for head in await _read_some(storage, [key], on_damaged):
                yield head


async def _read_some(
    storage: ExternalStorage, keys: list[str], on_damaged: Callable[[str, InvalidPayload], object] | None
) -> list[ArchivedHead]:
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


@asynccontextmanager
async def open_run(
    storage: ExternalStorage,
    id: str,
    *,
    key: str = "",
    result: bool = False,
    progress: Callable[[], object] | None = None,
) -> AsyncIterator[StreamedRun | None]:
    """Open the newest archived run with this ID, or the object ``key``. Yield None if there is none.

    The record has its ``result`` only on request, and its field ``from_archive`` is the key. ``progress`` is called
    whenever data arrives. Raises StorageUnavailable or InvalidPayload.
    """
    blocks, newest = None, key
    # A retried run's copy can be replaced between the listing and the read.
    for _ in range(3):
        keys = [key] if key else [item.key async for item in storage.list(folder_of(id)) if is_ending(item.key)]
        if progress:
            progress()
        if not keys or (blocks := await storage.read(newest := await _newest(storage, keys))) is not None:
            break
    if blocks is None:
        yield None
        return
    async with aclosing(blocks):
        lines, source = LineReader(blocks, progress), _source(storage, newest)
        first = parse_head(await lines.line(None if result else _RESULT), newest, source)
        if first.head.id != id:
            raise InvalidPayload(f"{source} is damaged: it should contain run {id}, but contains run {first.head.id}")
        head = RunRecord(id, {**(first if result else _without_result(first)).head.fields, "from_archive": newest})
        yield StreamedRun(head, first.life, first.records, _texts(lines, first, source), lambda: lines.offset)


def is_ending(key: str) -> bool:
    return key.endswith(".jsonl") and not key.endswith(_GENERATION_SUFFIX)


async def _newest(storage: ExternalStorage, keys: list[str]) -> str:
    """Return the key of the last run with one ID. Lives sort by start time, unless they are derived."""
    lives = {key: key.rpartition("/")[2].partition("-")[0] for key in sorted(keys)}
    latest = max((life for life in lives.values() if not is_derived(life)), default="")
    if len(candidates := [key for key, life in lives.items() if life == latest or is_derived(life)]) == 1:
        return candidates[0]
    heads: list[ArchivedHead] = []
    for start in range(0, len(candidates), CONCURRENT_READS):
        heads += await _read_some(storage, candidates[start : start + CONCURRENT_READS], None)
    return max(heads, key=age_order).key if heads else candidates[0]


def age_order(run: ArchivedHead) -> tuple[str, str, int, str]:
    """Sort key, oldest first. A run that replaces another in the same millisecond has a higher generation."""
    fields = run.head.fields
    return fields.get("started_at", ""), fields.get("finished_at", ""), whole(fields.get("generation")), run.key


async def _texts(lines: LineReader, first: ArchivedHead, source: str) -> AsyncIterator[str]:
    for seq in range(first.records):
        yield record_in_line(await lines.line(), seq, first.head.id, source)
    while line := await lines.line():
        if line.strip():
            raise InvalidPayload(f"{source} is damaged: it has extra data after the last record of run {first.head.id}")


async def read_record_at(storage: ExternalStorage, head: RunRecord, seq: int, offset: int) -> str:
    """Return the journal record ``seq`` of a run that `open_run` has opened. Its line starts at ``offset``."""
    key = head.fields["from_archive"]
    if (blocks := await storage.read(key, offset)) is None:
        raise RunNotFound(
            f"{_source(storage, key)} was deleted or replaced while it was being read; try again", id=head.id
        )
    async with aclosing(blocks):
        return record_in_line(await LineReader(blocks).line(), seq, head.id, _source(storage, key))
