"""Gives running steps a copy of their state, and hands their changes to the workflow.

The workflow's objects change only when it receives a step's record, so they are the same live and in a replay. Steps
that run concurrently share their copies, as they would share the objects. A change to a shared copy may come from any
of them, so their outcomes are recorded together. After a crash, they all start again from the unchanged state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from streammesh.runs.engine.step_state import changes, objects
from streammesh.runs.engine.step_state.objects import Contents, Path
from streammesh.runs.engine.step_state.values import Classes, Decoder, Encoder
from streammesh.serialization import codec

#: Larger changes go into the record's result, which is the only field that can be stored as a large value.
MAX_INLINE_BYTES = 256 * 1024


@dataclass(slots=True, eq=False)
class WorkingCopy:
    """The copy of one object, and the contents of both when the copy was made."""

    original: Any
    copy: Any
    original_contents: Contents
    copied_contents: Contents = field(default_factory=list)
    users: set[StepState] = field(default_factory=set)
    #: Whether a step's record has the changes, which the workflow may not have received yet.
    recorded: bool = False

    def is_outdated(self) -> bool:
        """Return whether a new step would miss a change by using this copy."""
        return self.recorded or not objects.is_unchanged(self.original_contents, self.original)

    def has_changes(self) -> bool:
        """Return whether a step has made changes that are not recorded yet."""
        return not (self.recorded or objects.is_unchanged(self.copied_contents, self.copy))


class StepState:
    """The ``state`` of one library step. ``copies`` has the working copies of its run, by the original's ID."""

    def __init__(self, state: Any, copies: dict[int, WorkingCopy], workflow_file: str) -> None:
        self._state = state
        self._copies = copies
        self._classes = Classes(state, workflow_file)
        self._shared: dict[int, Any] = {}
        self._used: list[WorkingCopy] = []
        self._paths: dict[int, Path] = {}
        self._waiters: list[asyncio.Future[None]] = []
        self._running = self._failed = self._recorded = False
        #: The argument of the step's function.
        self.copy: Any = None
        #: The new values that have no JSON form. Only this execution has them.
        self.lost: list[Any] = []

    def exclude(self, outlives: Callable[[Any], bool]) -> None:
        """Pass the objects that outlive the run by reference. A replay must not change them again."""

        def enters(value: Any) -> bool:
            if self._is_copied(value) and outlives(value):
                self._shared[id(value)] = value
            return self._is_copied(value)

        objects.reachable(self._state, enters)

    def _is_copied(self, value: Any) -> bool:
        return id(value) not in self._shared and self._classes.is_data(type(value))

    async def begin(self) -> None:
        """Make `copy`. Wait first for the steps whose copies lack changes that the workflow has made or will get."""
        while True:
            found = objects.reachable(self._state, self._is_copied)
            outdated = (self._copies[key] for key in found.keys() & self._copies if self._copies[key].is_outdated())
            if not await self._wait_for(user for copy in outdated for user in copy.users):
                break
        new = []
        for key, (value, path) in found.items():
            if self._is_copied(value):
                if key not in self._copies:
                    self._copies[key] = WorkingCopy(value, objects.empty_like(value), objects.contents_of(value))
                    new.append(self._copies[key])
                self._used.append(self._copies[key])
                self._copies[key].users.add(self)
                self._paths[id(self._copies[key].copy)] = path
            self._paths[key] = path
        for copy in new:
            objects.fill(copy.copy, copy.original_contents, self._copy_of)
            copy.copied_contents = objects.contents_of(copy.copy)
        self.copy, self._running = self._copy_of(self._state), True

    def _copy_of(self, value: Any) -> Any:
        if objects.is_tuple(type(value)):
            return tuple.__new__(type(value), map(self._copy_of, value))
        return self._copies[id(value)].copy if id(value) in self._copies else value

    async def finish(self, *, failed: bool) -> list[changes.Change]:
        """Return the changes for the step's record, once no other step can add to them. Record them without delay."""
        self._running, self._failed = False, failed
        self._notify()
        while True:
            changed = [copy for copy in self._used if copy.has_changes()]
            others = {user for copy in changed for user in copy.users}
            # A retry of the run discards the record of a failed step, so a successful step takes the changes.
            if not await self._wait_for(user for user in others if user._running or (failed and user._will_succeed)):
                break
        encoder = Encoder(self._classes, self._paths)
        described = [change for one in changed for change in changes.describe(one.copy, one.copied_contents, encoder)]
        for copy in changed:
            copy.recorded = True
        self.lost, self._recorded = encoder.lost, bool(described)
        return described

    @property
    def _will_succeed(self) -> bool:
        return not (self._failed or self._recorded)

    def end(self) -> None:
        """Note that the step has ended in any way. Recorded changes keep their copies in use until `apply`."""
        self._running = False
        if not self._recorded:
            for copy in self._used:
                copy.users.discard(self)
                if not copy.users:
                    del self._copies[id(copy.original)]
            self._used, self._paths, self.copy = [], {}, None
        self._notify()

    def apply(self, recorded: list[changes.Change], *, retried: bool) -> None:
        """Apply the changes in the step's record to the workflow's objects."""
        changes.apply(recorded, Decoder(self._classes, self._state, self.lost), live=self._recorded, retried=retried)
        self._recorded = False
        self.end()

    async def _wait_for(self, steps: Iterable[StepState]) -> bool:
        """Wait until each of the steps has made progress. Return False if there are none."""
        waiters = {step: asyncio.get_running_loop().create_future() for step in set(steps)}
        for step, waiter in waiters.items():
            step._waiters.append(waiter)
        for waiter in waiters.values():
            await waiter
        return bool(waiters)

    def _notify(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)


def add_changes(record: dict[str, Any], recorded: list[changes.Change]) -> None:
    """Add a step's changes to its record."""
    if "result" in record and len(codec.encode_record(recorded)) > MAX_INLINE_BYTES:
        record |= {"result": {"$result": record["result"], "changes": recorded}, "changes": "result"}
    else:
        record["changes"] = recorded
    # A commit recognizes the last record by its end.
    record |= {name: record.pop(name) for name in ("after", "at") if name in record}


def result_and_changes(record: dict[str, Any]) -> tuple[Any, list[changes.Change]]:
    """Read a record that `add_changes` has written."""
    if record["changes"] == "result":
        return record["result"]["$result"], record["result"]["changes"]
    return record.get("result"), record["changes"]
