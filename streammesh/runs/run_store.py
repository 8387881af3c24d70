"""Runs on record: start, commit, deliver, act, read. Every change is one script; the journal is a list of readable
JSON.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from streammesh.errors import (
    HistoryFull,
    InvalidPayload,
    MeshError,
    PayloadConflict,
    RunConflict,
    RunNotFound,
    StepNotFound,
    Unconfirmed,
)
from streammesh.registry.registry import Registry
from streammesh.runs.engine.journal_records import read_record
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.run_fork import opening
from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.store.batcher import Batch
from streammesh.store.confirmations import Unsure
from streammesh.store.store import Store
from streammesh.wire.durability import Durability
from streammesh.wire.keys import Keys
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.names import check_id, check_name, check_run_id, known_id, new_id
from streammesh.wire.option_checks import one_of, whole
from streammesh.wire.retention import RUN_RETENTION
from streammesh.wire.runaway_limits import FlowLimits, refusal
from streammesh.wire.text_checks import check_text

#: The number of records from which on a journal accepts no more signals.
FULL = 100_000
#: The end of a short record that stands for a large one.
_LARGE = re.compile(r',"large":(\d+),"bytes":(\d+)\}\Z')
#: Records, and bytes of large ones, that are read in one round trip.
PAGE, PAGE_BYTES = 500, 4 * 1024 * 1024
#: Bytes that a record takes in memory besides its text.
RECORD = 1000


@dataclass(slots=True)
class Commit:
    """The commit of one execution. ``last``: the end of the last record that it knows. ``then``: continue, park,
    succeeded, failed, cancelled, stuck or again; ``value`` goes with it."""

    id: str
    attempt: int
    number: int
    seen: int
    last: bytes
    then: str
    value: str | bytes
    records: Sequence[bytes]
    effects: Sequence[Effect]
    #: How long the run is kept, in seconds, where this ends it.
    retention: float = RUN_RETENTION

    @property
    def weight(self) -> int:
        """Its approximate size in bytes."""
        weight = len(self.value) + sum(map(len, self.records))
        for effect in self.effects:
            weight += effect.size
        return weight


class Journal:
    """Reads and writes the runs of one mesh."""

    def __init__(self, store: Store, keys: Keys, boundaries: FlowLimits | None = None) -> None:
        self.boundaries = boundaries or FlowLimits()
        self._store = store
        self._keys = keys
        self._registry = Registry(store, keys)
        self._commits: dict[str, list[Batch[Commit, list[str]]]] = {}
        self._starts = [self._starting(shard) for shard in range(keys.shards)]

    # -- for clients

    def _starting(self, shard: int) -> Batch[list[Any], str]:
        return Batch(partial(self._start, shard), limit=200)

    async def _start(self, shard: int, items: list[list[Any]], durability: Durability | None = None) -> Sequence[str]:
        args: list[Any] = [len(items)]
        for item in items:
            args += item
        try:
            keys = [self._keys.prefix(shard)]
            words: list[str] = await self._store.run("run_start", keys, args, self._store.writes, durability)
        except Unconfirmed as error:
            return [Unsure(word) for word in error.written]
        return words

    async def start(
        self,
        workflow: str,
        input: Mapping[str, Any],
        *,
        id: str,
        version: int = 1,
        on_conflict: str = "attach",
        signals: Iterable[tuple[str, Any]] = (),
        pairs: Mapping[str, str] | None = None,
        named: bool = True,
        durability: str | None = None,
    ) -> tuple[bool, bool]:
        """Start a run; returns whether it is new, rather than one that has that id already, and whether it is confirmed
        at the level ``durability``. ``named``: the caller has chosen the id.

        Raises RunConflict, PayloadConflict (the id is known as that of another workflow or version, or with another
        input).
        """
        workflow, id = check_name(workflow, "workflow"), check_run_id(id)
        version = whole(version, "version", least=1)
        on_conflict = one_of(on_conflict, "on_conflict", ("attach", "fail", "replace", "again"))
        fields = codec.fields_of(input)
        body = codec.encode(fields, what="input of the run")
        if not isinstance(signals, Iterable):
            raise InvalidPayload(
                f"signals={signals!r:.80} are not usable: expected a list of pairs, such as [('approved', True)]"
            )
        records = [_signal(one) for one in signals]
        flat: list[Any] = [item for pair in (pairs or {}).items() for item in pair]
        line = lineage.get()
        if line is not None:
            flat += (*line.pairs(), "by", line.agent, "bounds", self.boundaries.for_task())
        if named:
            # Equal inputs are equal bytes, in whatever order their fields came.
            flat += ("input", codec.digest(codec.encode(fields, sort=True)))
        if on_conflict != "attach":
            # The server finds by it that it has made this run already, where its reply was lost.
            flat += ("made", new_id())
        if records:
            if len(records) >= FULL:
                raise InvalidPayload(f"{len(records)} signals are too many for one run: fewer than {FULL} are allowed")
            # A repeated start finds by them that the signals were delivered.
            flat += (f"signal {new_id()}", "1")
        item = [id, workflow, version, body, on_conflict, len(records), *records, len(flat) // 2, *flat]
        shard = self._keys.shard_of(id)
        if durability is None:
            word = await self._starts[shard].put(item)
        else:
            (word,) = await self._start(shard, [item], durability=Durability.named(durability))
        if word != "ok":
            _check_started(word, id, workflow, line)
        return word == "ok", not isinstance(word, Unsure)

    async def deliver(
        self,
        id: str,
        what: str,
        name: str,
        payload: Any = None,
        signal_id: str = "",
        *,
        update: str = "",
        again: bool = False,
    ) -> str:
        """Deliver a signal or a cancellation; 'ok', 'duplicate' or 'closed'. ``update`` is the id of the update that
        the signal brings, which may come ``again``. Raises RunNotFound, HistoryFull; PayloadConflict where that id is
        another update's."""
        name = check_text(name, "the name of a signal" if what == "signal" else "by")
        signal_id = check_id(signal_id, "signal id") if signal_id != "" else ""
        asked = codec.digest(codec.encode([name, payload], sort=True)) if again else ""
        word: str = await self._store.run(
            "run_deliver",
            [self._keys.prefix(self._keys.shard_of(known_id(id, "run id")))],
            [id, what, name, codec.encode(payload), signal_id, FULL, update, *([asked] if asked else [])],
        )
        if word == "conflict":
            raise PayloadConflict(
                f"run {id} has got an update {update} with another name or other arguments; give each update an id "
                "of its own"
            )
        if word.startswith("full"):
            raise HistoryFull(
                f"run {id} has {word[5:]} in its journal: it takes no more signals until it has gone on as new "
                "(run.continue_as_new)"
            )
        return self._found(id, word)

    async def act(self, id: str, verb: str, *, by: str = "client") -> str:
        """terminate, pause or resume a run; 'ok', 'closed <state>' or 'unchanged <state>'. Raises RunNotFound."""
        by = check_text(by, "by")
        word: str = await self._store.run(
            "run_act",
            [self._keys.prefix(self._keys.shard_of(known_id(id, "run id")))],
            [id, verb, by, int(RUN_RETENTION * 1000)],
        )
        return self._found(id, word)

    async def fork(self, of: str, path: str, *, id: str, input: Mapping[str, Any] | None = None) -> bool:
        """Start the run ``id`` from the steps of the run ``of`` before the command at ``path``; False when this fork
        was made before.

        Raises RunNotFound, StepNotFound, RunConflict.
        """
        path, id = check_text(path, "from_step"), check_run_id(id)
        if input is not None:
            input = codec.fields_of(input)
        texts = await self._texts(of)
        if not texts:
            self._found(of, "missing")
        records = [read_record(text) for text in texts]
        first, places = opening(records, of, path, input)
        start = records[0]
        fields = (await self.head(of)).fields
        headers = [word for name, value in fields.items() if name.startswith("header.") for word in (name, value)]
        word: str = await self._store.run(
            "run_fork",
            [self._keys.prefix(self._keys.shard_of(id))],
            [id, start["workflow"], start["version"], start.get("generation", ""), of, path, first, len(places)]
            + [texts[place] for place in places]
            + ([] if input is None else ["input", codec.digest(codec.encode(input, sort=True))])
            + headers,
        )
        if word.startswith("conflict"):
            raise RunConflict(f"run {id} is there already ({word.partition(' ')[2]}); a fork needs another id")
        return word == "ok"

    async def skip(self, id: str, path: str, result: Any = None, *, by: str = "operator") -> str:
        """Answer the open command at ``path`` with ``result``; 'ok' or 'closed <state>'. Raises RunNotFound,
        StepNotFound.
        """
        path, by = check_text(path, "path"), check_text(by, "by")
        word: str = await self._store.run(
            "run_skip_step",
            [self._keys.prefix(self._keys.shard_of(known_id(id, "run id")))],
            [id, path, codec.encode(result, what="result of the step"), by, new_id()],
        )
        if word == "not_open":
            some = ", ".join(sorted((await self.head(id)).open)) or "nothing"
            raise StepNotFound(f"run {id} has no open step at path {path!r}; open: {some}")
        return self._found(id, word)

    def _found(self, id: str, word: str) -> str:
        if word == "missing":
            raise RunNotFound(
                f"there is no run {id}: never started in this mesh, or finished longer ago than its retention"
            )
        return word

    async def head(self, id: str) -> RunRecord:
        """The head of a run. Raises RunNotFound."""
        flat: list[str] = await self._store.command("HGETALL", self._keys.run(known_id(id, "run id")))
        if not flat:
            self._found(id, "missing")
        return RunRecord(id, dict(zip(flat[::2], flat[1::2], strict=True)))

    async def history(self, id: str) -> list[dict[str, Any]]:
        """The journal of a run, oldest record first."""
        return [read_record(text) for text in await self._texts(id)]

    async def _texts(self, id: str) -> list[str]:
        while True:
            texts = [text async for text in self.read(id)]
            # Never a mix of two journals, where the run continued as new between two pages.
            if len(texts) <= PAGE or [text async for text in self.read(id, 1)] == texts[:1]:
                return texts

    async def read(self, id: str, length: int | None = None) -> AsyncIterator[str]:
        """The first ``length`` records of a journal, or all, as text; in pages, so that no reply is too large for its
        time.
        """
        key = self._keys.journal(known_id(id, "run id"))
        at = 0
        while length is None or at < length:
            last = at + PAGE if length is None else min(at + PAGE, length)
            texts: list[str] = await self._store.command("LRANGE", key, at, last - 1)
            at += PAGE
            large: list[tuple[int, str]] = []
            bytes_ = 0
            for number, text in enumerate(texts):
                found = _LARGE.search(text[-48:])
                if found is None:
                    continue
                large.append((number, found[1]))
                bytes_ += int(found[2])
                if bytes_ > PAGE_BYTES:
                    await self._fill(id, texts, large)
                    large, bytes_ = [], 0
            await self._fill(id, texts, large)
            for text in texts:
                yield text
            if len(texts) < PAGE:
                return

    async def weigh(self, id: str, length: int, most: int) -> int:
        """About how many bytes of memory the first ``length`` records of a journal take; it stops counting above
        ``most``."""
        key = self._keys.journal(known_id(id, "run id"))
        bytes_ = length * RECORD
        for at in range(0, length, PAGE):
            texts: list[str] = await self._store.command("LRANGE", key, at, min(at + PAGE, length) - 1)
            for text in texts:
                found = _LARGE.search(text[-48:])
                bytes_ += len(text) if found is None else int(found[2])
            if bytes_ > most:
                break
        return bytes_

    async def _fill(self, id: str, texts: list[str], large: list[tuple[int, str]]) -> None:
        """Put the large records whole into their places."""
        if large:
            whole = await self._store.command("HMGET", self._keys.large(id), *(place for _, place in large))
            for (number, _), text in zip(large, whole, strict=True):
                texts[number] = text or texts[number]

    # -- for agents

    async def commit(self, agent: str, commit: Commit) -> list[str]:
        """Commit; the first word is the outcome ('ok', 'more', 'fenced'), the rest are records that came meanwhile.

        Commits of many runs share round trips.
        """
        batches = self._commits.get(agent)
        if batches is None:
            batches = self._commits[agent] = [self._committing(shard, agent) for shard in range(self._keys.shards)]
        return await batches[self._keys.shard_of(commit.id)].put(commit)

    async def give_up(self, agent: str, id: str, attempt: int, why: str, kind: str, most: int, wait: float = 0) -> str:
        """Hand back a run that could not be executed here: its code does not fit ('misfit'), or something else
        'failed'. It waits up to ``wait`` seconds, longer each time.

        Returns 'queued', 'parked', 'stuck' (it was the last of ``most`` attempts) or 'fenced'.
        """
        given = [agent, id, attempt, why, kind, most, int(wait * 1000)]
        word: str = await self._store.run("run_give_up", [self._keys.prefix(self._keys.shard_of(id))], given)
        return word

    async def try_alone(self, agent: str, id: str, attempt: int) -> None:
        """Record that the agent begins a run that several agents lost: from here on, the death of this agent counts
        against the run."""
        await self._store.run("run_try_alone", [self._keys.prefix(self._keys.shard_of(id))], [agent, id, attempt])

    async def closed(self, id: str, kind: str, ones: Iterable[str]) -> list[str]:
        """Those of these updates or commands (``kind``: 'update', 'open') that have got their answer, or were taken
        back."""
        listed = list(ones)
        open_ones = await self._store.command("HMGET", self._keys.run(id), *(f"{kind} {one}" for one in listed))
        return [one for one, found in zip(listed, open_ones, strict=True) if found is None]

    async def untried(self, id: str, stream: str, me: str, *, other_shapes: bool = False) -> list[str]:
        """Live agents other than ``me`` with the workflow[@version] ``stream``, except those whose code did not fit the
        run; with ``other_shapes`` only those whose workflows know other types."""
        tried = str(await self._store.command("HGET", self._keys.run(id), "misfits") or "").split()
        agents = await self._registry.agents()
        mine = next((one.fields.get("shapes") for one in agents if one.id == me), None) if other_shapes else None
        return [
            agent.id
            for agent in agents
            if stream in agent.fields.get("workflows", "").split() and agent.id not in (me, *tried)
            if mine is None or agent.fields.get("shapes") != mine
        ]

    def _committing(self, shard: int, agent: str) -> Batch[Commit, list[str]]:
        async def send(commits: list[Commit]) -> Sequence[list[str]]:
            keys = [self._keys.prefix(shard)]
            index: dict[str, int] = {}
            args: list[Any] = [agent, len(commits)]
            for one in commits:
                args += (
                    one.id,
                    one.attempt,
                    one.number,
                    one.seen,
                    one.last,
                    one.then,
                    one.value,
                    int(one.retention * 1000),
                    len(one.records),
                    *one.records,
                )
                args.append(len(one.effects))
                for effect in one.effects:
                    rest = effect.args
                    if effect.verb == "task":
                        stream = str(rest[0])
                        at = index.get(stream)
                        if at is None:
                            keys.append(stream)
                            at = index[stream] = len(keys)
                        rest = (at, *rest[1:])
                    elif effect.verb == "child":
                        rest = (*rest, self.boundaries.for_task())
                    args += (effect.verb, effect.path, len(rest), *rest)
            replies: list[list[str]] = await self._store.run("run_commit", keys, args, self._store.writes)
            return replies

        # A confirmation by disks or replicas takes longer than two halves save.
        halves = self._store.confirmations.own.name == "primary"
        return Batch(send, limit=200, weight=lambda one: one.weight, halves=halves)


def _check_started(word: str, id: str, workflow: str, line: Lineage | None) -> None:
    """Raise the error for the script's answer to a start, where it is one."""
    if word.startswith("conflict"):
        raise RunConflict(
            f"run {id} is there already ({word.partition(' ')[2]}); use another id, or attach to it "
            "(on_conflict='attach', --on-conflict attach)"
        )
    if word.startswith("other workflow "):
        raise PayloadConflict(
            f"run {id} is there already, of workflow {word.split(' ')[2]!r}; an id names one run of one workflow: "
            "use another id"
        )
    if word.startswith("other version "):
        raise PayloadConflict(
            f"run {id} is there already, in version {word.split(' ')[2]} of {workflow!r}, which it keeps; use another "
            "id, or that version, or on_conflict='replace'"
        )
    if word.startswith("other input "):
        raise PayloadConflict(
            f"run {id} is there already ({word.split(' ')[2]}) with another input; use another id, or the same input, "
            "or on_conflict='replace'"
        )
    if word.startswith("late"):
        raise RunConflict(
            f"run {id} has ended already ({word.partition(' ')[2]}), and its signals would reach nobody; use another "
            "id, or on_conflict='replace'"
        )
    if word.startswith("unusable"):
        raise MeshError(
            f"WRONGTYPE: the key {word.partition(' ')[2]} holds another type than it should, so run {id} was not "
            "started"
        )
    if word.startswith("refused due "):
        raise InvalidPayload(
            f"run {id} would begin {int(word.split(' ')[2]) / 1000:.1f} s after its deadline, and so not at all; "
            "give it less delay, or a later deadline"
        )
    if word.startswith("refused"):
        raise refusal(word, f"run {id} of {workflow!r}", line)


def _signal(one: object) -> bytes:
    """The record of a signal that comes with a start. Raises InvalidPayload."""
    if not isinstance(one, tuple | list) or len(one) != 2:
        raise InvalidPayload(f"signals are pairs of a name and a payload, such as ('approved', True); got {one!r:.80}")
    name, payload = one
    # A payload that is too large for a signal is refused here as well.
    codec.encode(payload, what="payload of the signal")
    return codec.encode_record({"what": "signal", "name": check_text(name, "the name of a signal"), "payload": payload})
