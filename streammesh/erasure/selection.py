"""Decides what belongs to an erasure: the work that its filter selects, and what that work has started."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Literal, Self

from streammesh.errors import ConfigError
from streammesh.wire.keys import Keys
from streammesh.wire.lives import is_derived, life_at
from streammesh.wire.names import known_id
from streammesh.wire.option_checks import header_fields, several

#: ``replaced`` is a copy that waits for the archive, ``entry`` a raw XADD without a record, and ``letter`` a dead
#: letter.
Kind = Literal["run", "replaced", "archived", "task", "entry", "letter", "vote", "auction"]
RUN_KINDS = ("run", "replaced", "archived")

_SEPARATOR = re.compile(r"[:~/]")
#: `runs.child_ids.child_id` puts this after the `~`: a life, or a digest if the ID would be too long.
_GENERATED = re.compile(r"([0-9a-z]{1,9})(?:-r\d+)?(?:\.\d+)?/|[0-9a-f]{32}(?![^:~/])")
#: `Keys.work_of` replaces a long ID with its digest.
_SHORTENED = re.compile(r"[0-9a-f]{40}")


@dataclass(frozen=True, slots=True)
class Selection:
    """A filter. ``header`` maps record fields, such as ``header.customer``, to their values."""

    header: Mapping[str, str]
    runs: frozenset[str]
    tasks: frozenset[str]

    @classmethod
    def of(cls, header: Mapping[str, str] | None, runs: Iterable[str] | None, tasks: Iterable[str] | None) -> Self:
        """Validate a caller's filter. Raises ConfigError, InvalidName or InvalidPayload."""
        selection = cls(
            header_fields(header),
            frozenset(known_id(id, "run id") for id in several(() if runs is None else runs, "runs")),
            frozenset(known_id(id, "task id") for id in several(() if tasks is None else tasks, "tasks")),
        )
        if not (selection.header or selection.runs or selection.tasks):
            raise ConfigError(
                "cannot erase, because the selection is empty; pass header={'customer': 'ada'}, runs=[…] or tasks=[…]"
            )
        # With headers, an empty list looks like a filter that matches nothing.
        if selection.header and not (runs is None and tasks is None):
            raise ConfigError("erase takes either headers or IDs, but got both; erase them in two calls")
        for name, value in selection.header.items():
            if not value:
                raise ConfigError(f"erase got an empty value for the header {name[7:]!r}; pass the value to match")
        return selection

    @property
    def digest(self) -> str:
        """Identifies the filter without revealing it."""
        parts = [sorted(self.header.items()), sorted(self.runs), sorted(self.tasks)]
        return sha256(json.dumps(parts).encode()).hexdigest()[:24]

    def verdict(self, fields: Mapping[str, str | None]) -> bool | None:
        """Return True if the headers match, False if one has another value, and None if the owner has to decide."""
        if any(fields.get(name) not in (None, value) for name, value in self.header.items()):
            return False
        return True if self.header and all(fields.get(name) for name in self.header) else None


@dataclass(frozen=True, slots=True)
class Item:
    """A stored object that may have to be erased.

    - ``life``: tells apart the runs that had the same ID.
    - ``where``: the storage key, the ID of a replaced copy, or a stream's name and entry.
    - ``stamp``: what `erase_records.lua` must still find in the record. It is None if there was no record.
    - ``verdict``: see `Selection.verdict`.
    - ``owner``: the ID and, if known, the life of the run that started the object.
    - ``origin``: the task whose work a proxy task does.
    - ``started_at``: when a run started.
    - ``shared``, ``causes``, ``from_root``, ``unfinished``: see `shared_work`.
    """

    kind: Kind
    id: str
    shard: int
    life: str = ""
    where: str = ""
    stamp: str | None = field(default="", compare=False)
    verdict: bool | None = field(default=None, compare=False)
    owner: tuple[str, str | None] | None = field(default=None, compare=False)
    origin: str = field(default="", compare=False)
    started_at: str = field(default="", compare=False)
    shared: bool = field(default=False, compare=False)
    causes: tuple[str, ...] = field(default=(), compare=False)
    from_root: bool = field(default=False, compare=False)
    unfinished: bool = field(default=False, compare=False)


def root_of(id: str) -> str:
    """Return the start of an ID, which a run shares with everything that it starts."""
    return _SEPARATOR.split(id, maxsplit=1)[0]


def ancestors(id: str) -> Iterator[tuple[str, str | None]]:
    """Yield the ID and life of each run that may have generated ``id``, nearest first. The life can be unknown."""
    for found in reversed([*_SEPARATOR.finditer(id)]):
        prefix = id[: found.start()]
        if found[0] == "~":
            if generated := _GENERATED.match(id, found.end()):
                yield prefix, generated[1] if generated[1] != "push" else None
        elif (found[0] == "/" and id != f"{prefix}/work") or "~" in prefix or "/" in prefix:
            # A caller may have chosen `order:7`, so a colon alone proves nothing. `7/work` belongs to the auction 7.
            yield prefix, None


class ErasedWork:
    """Knows the runs and tasks that are erased, and the runs among their relatives that stay."""

    def __init__(self, selection: Selection, keys: Keys) -> None:
        self.selection = selection
        self._keys = keys
        self._proxy_prefix = keys.work_of("") if keys.shards > 1 else None
        #: Run ID -> life -> whether it is erased.
        self._runs: dict[str, dict[str, bool]] = {}
        #: By run ID and derived life: the life that the run's start time would have given it.
        self._clock_lives: dict[tuple[str, str], str] = {}
        #: The IDs of erased runs that have expired. Their index entries do not show a derived life.
        self._expired: set[str] = set()
        self._tasks: set[str] = set()
        #: Only objects whose ID has one of these roots can belong to the erasure without a matching header.
        self.roots = {root_of(id) for id in selection.runs}
        for id in selection.tasks:
            self.add_task(id)

    def add_run(self, id: str, life: str, erased: bool = True) -> None:
        lives = self._runs.setdefault(id, {})
        lives[life] = erased or lives.get(life, False)
        if erased:
            self.roots.add(root_of(id))

    def add_task(self, id: str) -> None:
        self._tasks.add(id)
        self.roots.add(root_of(self._origin_of(id)))
        if self._proxy_prefix:
            self._tasks.add(self._keys.work_of(id))

    def run_ids(self) -> set[str]:
        """Return each ID that an erased run has had."""
        return {id for id, lives in self._runs.items() if any(lives.values())} | self.selection.runs

    def is_related(self, id: str) -> bool:
        """Return whether ``id`` has to be examined even if it has no matching header."""
        if root_of(id) in self.roots:
            return True
        origin = self._origin_of(id)
        return origin != id and (root_of(origin) in self.roots or bool(_SHORTENED.match(origin)))

    def _origin_of(self, id: str) -> str:
        """Return the part of a proxy task's ID that names its original. Any other ID is unchanged."""
        return id.removeprefix(self._proxy_prefix or "")

    def examine(self, ids: Iterable[str]) -> None:
        """Make the next search examine the relatives of ``ids``, which are likely to be erased."""
        self.roots.update(root_of(self._origin_of(id)) for id in ids)

    def choose(self, items: Iterable[Item]) -> list[Item]:
        """Return the items to erase. Runs come first, and each parent precedes its children."""
        chosen = []
        # Erasing a proxy before its original would let the original enqueue it again. Proxies are in shard 0.
        for item in sorted(items, key=lambda item: (item.kind not in RUN_KINDS, -item.shard, len(item.id))):
            erased = self._is_erased(item)
            if item.kind in RUN_KINDS:
                self.add_run(item.id, item.life, erased)
                if is_derived(item.life):
                    self._clock_lives[item.id, item.life] = life_at(item.started_at)
                if erased and item.stamp is None:
                    self._expired.add(item.id)
            elif erased and item.kind in ("task", "letter"):
                self.add_task(item.id)
            if erased:
                chosen.append(item)
        return chosen

    def _is_erased(self, item: Item) -> bool:
        if item.verdict is not None:
            return item.verdict
        is_run = item.kind in RUN_KINDS
        if is_run and (item.id in self.selection.runs or self._runs.get(item.id, {}).get(item.life)):
            return True
        if item.kind in ("task", "letter") and item.id in self.selection.tasks:
            return True
        if item.origin:
            return self.has_task(item.origin)
        if item.owner:
            id, life = item.owner
            life = life or dict(ancestors(item.id)).get(id)
            return self._first_known([(id, life), *ancestors(id)])
        return self.has_descendant(item.id)

    def _first_known(self, runs: Iterable[tuple[str, str | None]]) -> bool:
        for id, life in runs:
            lives = self._runs.get(id, {})
            if id in self.selection.runs:
                return True
            if life in lives:
                return lives[life]
            if life and is_derived(life) and id in self._expired:
                return True
            if lives and life is None:
                return all(lives.values())
        return False

    def has_descendant(self, id: str) -> bool:
        """Return whether the ID shows that erased work has generated it."""
        call, is_push, _ = id.rpartition("~push/")
        if is_push and call in self._tasks:
            return True
        failed, is_failure_task, _ = id.rpartition("~failure-")
        if is_failure_task and failed in self._tasks:
            return True
        if self._proxy_prefix and id.startswith(self._proxy_prefix):
            origin = id.removeprefix(self._proxy_prefix)
            if not self._tasks.isdisjoint((id, id.rpartition("/")[0])) or self.has_descendant(origin):
                return True
        return self._first_known(ancestors(id))

    def has_task(self, id: str) -> bool:
        return id in self._tasks or self.has_descendant(id)

    def has_run(self, id: str, at_ms: float) -> bool:
        """Return whether the run that had this ID at that time is erased."""
        if id in self.selection.runs:
            return True
        if not (lives := self._runs.get(id)):
            return self.has_descendant(id)
        ordered = sorted((self._started_ms(id, life), life) for life in lives)
        return lives[next((life for ms, life in reversed(ordered) if ms <= at_ms), ordered[0][1])]

    def _started_ms(self, id: str, life: str) -> int:
        if is_derived(life):
            life = self._clock_lives.get((id, life), "0")
        return int(life, 36) if life.isascii() and life.isalnum() else 0

    def has_life(self, id: str, life: str) -> bool:
        return self._first_known([(id, life or None), *ancestors(id)])
