"""Finds the changes that running steps make to their state, and adds them to the steps' records.

Steps change the workflow's own objects. Just before outcomes are committed, the objects are compared with a snapshot.
The difference may include writes of concurrent steps and of workflow code, so each change gives the resulting value.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from streammesh.runs.engine.step_state import changes, objects
from streammesh.runs.engine.step_state.objects import Contents, Path
from streammesh.runs.engine.step_state.values import Classes, Decoder, Encoder
from streammesh.serialization import codec
from streammesh.text.printable import logger

#: Larger changes go into the record's result, which is the only field that can be stored as a large value.
MAX_INLINE_BYTES = 256 * 1024
#: The items of a longer collection count as the run's own. Finding the owner of each would block the agent.
MAX_SEARCHED_ITEMS = 100

_log = logger("streammesh.agent")


class StateTracker:
    """The states of one execution's library steps. ``workflow_file`` tells the application's classes from others."""

    def __init__(self, workflow_file: str) -> None:
        self._workflow_file = workflow_file
        #: By path: the states of the steps that have not started here, and of those that have no record yet.
        self._waiting: dict[str, Any] = {}
        self._running: dict[str, Any] = {}
        #: By ID: the objects of the running steps, with the contents that a replay knows of.
        self._snapshots: dict[int, tuple[Any, Contents]] = {}
        #: By ID: the objects that outlive the run, and those that a replay will not have.
        self._shared: dict[int, Any] = {}
        self._lost: dict[int, Any] = {}

    def declare(self, path: str, state: Any) -> None:
        """Let the record of the step at ``path`` change ``state``."""
        self._waiting[path] = state

    def exclude(self, path: str, outlives: Callable[[Any], bool]) -> None:
        """Ignore the objects of a step's state that outlive the run. A replay must not change them again."""

        def read(value: Any) -> Contents | None:
            if self._is_tracked(value) and outlives(value):
                self._shared[id(value)] = value
            contents = objects.contents_of(value) if self._is_tracked(value) else []
            return contents if len(contents) <= MAX_SEARCHED_ITEMS else None

        objects.reachable(self._waiting[path], read)

    def _is_tracked(self, value: Any) -> bool:
        kind: type = type(value)
        return objects.is_tracked(kind, self._workflow_file) and not (
            id(value) in self._shared or id(value) in self._lost
        )

    def _snapshot(self, value: Any) -> Contents | None:
        """Return the known contents of an object, which are its present ones if it is new."""
        if not self._is_tracked(value):
            return None
        if (known := self._snapshots.get(id(value))) is None:
            known = self._snapshots[id(value)] = value, objects.contents_of(value)
        return known[1]

    def begin(self, path: str) -> None:
        """Take a snapshot before a step runs."""
        self._running[path] = self._waiting.pop(path)
        objects.reachable(self._running[path], self._snapshot)

    def abandon(self, path: str) -> None:
        """Note that a step was cancelled, so that it will have no record."""
        state = self._running.pop(path, None)
        if not self._running and self._changed(objects.reachable(state, self._snapshot)):
            _warn_once(
                "a step was cancelled after the agent's dependencies or context had changed, so a replay lacks "
                "the step's changes; make them at the end of the tool"
            )
        self._forget_unused()

    def add_changes(self, records: list[dict[str, Any]]) -> None:
        """Complete the step outcomes among the records that are about to be committed."""
        outcomes = {place: record for place, record in enumerate(records) if record["what"] == "step"}
        ended = [record for record in outcomes.values() if record["path"] in self._running]
        # The first record takes the common changes, and a retry of the run would discard those of a failed step.
        for record in sorted(ended, key=lambda record: "error" in record):
            if found := self._take_changes(self._running.pop(record["path"]), record["name"]):
                _store(record, found)
        if ended:
            # Workflow code sees the changes from the first outcome on, so a replay has to apply them first too.
            ordered = sorted(outcomes.values(), key=lambda record: "error" in record if "changes" in record else 2)
            for place, record in zip(outcomes, ordered, strict=True):
                records[place] = record
            self._forget_unused()

    def _changed(self, known: dict[int, tuple[Any, Path]]) -> list[tuple[Any, Contents, Contents]]:
        snapshots = (self._snapshots[key] for key in known if key in self._snapshots and key not in self._lost)
        compared = ((value, before, objects.contents_of(value)) for value, before in snapshots)
        return [(value, before, now) for value, before, now in compared if not objects.is_unchanged(before, now)]

    def _take_changes(self, state: Any, name: str) -> list[changes.Change]:
        known = objects.reachable(state, self._snapshot)
        if not (changed := self._changed(known)):
            return []
        paths = {key: path for key, (_, path) in known.items() if key not in self._lost}
        encoder, found = Encoder(Classes(state, self._workflow_file), paths, self._snapshot), list[changes.Change]()
        for value, before, now in changed:
            found += changes.describe(value, before, now, encoder)
            self._snapshots[id(value)] = value, now
        for value, class_name in encoder.lost:
            self._lost[id(value)] = value
            _warn_once(
                f"step {name} has stored a {class_name} that cannot be journaled, so a replay will not restore it; "
                "keep plain data, such as an ID, in an agent's dependencies, context and output"
            )
        return found

    def _forget_unused(self) -> None:
        used = objects.reachable(tuple(self._running.values()), self._snapshot)
        self._snapshots = {key: self._snapshots[key] for key in used if key in self._snapshots}

    def apply(self, record: dict[str, Any]) -> None:
        """Apply the changes in a step's record, unless the step has made them in this execution."""
        if (state := self._waiting.pop(record["path"], None)) is not None and "changes" in record:
            recorded = record["result"]["changes"] if record["changes"] == "result" else record["changes"]
            changes.apply(recorded, Decoder(Classes(state, self._workflow_file), state), reused="reused" in record)


def _store(record: dict[str, Any], found: list[changes.Change]) -> None:
    if "result" in record and len(codec.encode_record(found)) > MAX_INLINE_BYTES:
        record |= {"result": {"$result": record["result"], "changes": found}, "changes": "result"}
    else:
        record["changes"] = found
    # A commit recognizes the last record by its end.
    record |= {name: record.pop(name) for name in ("after", "at") if name in record}


def result_of(record: dict[str, Any]) -> Any:
    """Return a step's own result from its record."""
    return record["result"]["$result"] if record.get("changes") == "result" else record.get("result")


@lru_cache(1024)
def _warn_once(message: str) -> None:
    _log.warning("%s", message)
