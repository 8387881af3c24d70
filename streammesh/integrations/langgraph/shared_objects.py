"""Keeps the identity of the state's objects across steps, and finds the changes that steps make to them.

A record refers to an object by its path in a snapshot that workflow code takes when it issues the step. That snapshot
leaves out the changes of unfinished steps, so a replay takes the same one.
"""

from collections import ChainMap
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from streammesh.integrations.langgraph.values import SCALARS, contents, is_message
from streammesh.runs.engine.step_state.objects import Paths, is_unchanged

#: By ID: objects with their `contents`.
Snapshot = dict[int, tuple[Any, Any]]


class SharedObjects:
    """The snapshots of a graph and its subgraphs. Most are dropped whenever no step is open."""

    def __init__(self) -> None:
        self.open: set[StateView] = set()
        #: The contents as of the outcomes that workflow code has received, and as of all that steps have written.
        self.received: Snapshot = {}
        self.written: Snapshot = {}
        #: The former contents of what a failed step has changed. The next step to succeed journals the change.
        self.unrecorded: Snapshot = {}
        #: Messages and their parts. Reading them again for each step would slow down long conversations.
        self.messages: Snapshot = {}
        #: For each step: the objects that its changes have added to the state.
        self.added: list[list[Any]] = []

    def forget_messages(self) -> None:
        """Note that messages may have changed."""
        self.received, self.messages = self.messages | self.received if self.open else self.received, {}


class StateView:
    """The objects that one step can reach from ``root``."""

    def __init__(self, shared: SharedObjects, root: Any) -> None:
        if not shared.open:
            shared.received, shared.written, shared.added = {**shared.unrecorded}, {}, []
        self.shared, self.root, self._added, self._messages = shared, root, list[Any](), shared.messages
        self._read([root], own := Snapshot())
        self.own, self._before, self.peers = own, ChainMap(own, self._messages), [view.own for view in shared.open]
        for view in shared.open:
            view.peers.append(own)
        shared.received |= own
        shared.added.append(self._added)
        shared.open.add(self)

    def _read(self, queue: list[Any], found: Snapshot) -> None:
        for value in queue:  # The list grows.
            if type(value) in SCALARS or (key := id(value)) in found or key in self._messages:
                continue
            if found is not self._messages and is_message(value):
                self._read([value], self._messages)
                continue
            _, items = found[key] = self.shared.received.get(key) or (value, contents(value))
            queue += items.values() if type(items) is dict else items if type(items) is list else ()

    def references(self, own: Sequence[Any] = ()) -> Callable[[int], Any]:
        """Return a function from an ID to a path, or to None for a new object. The step itself has added ``own``."""
        paths = Paths(self.root, self._contents, self._before)
        added = {id(v): ("added", n, m) for n, made in enumerate(self.shared.added) for m, v in enumerate(made)}
        new = added | {id(value): ("own", number) for number, value in enumerate(own)}
        return lambda key: new.get(key) if (path := paths.get(key)) is None else ("input", *path)

    def _contents(self, key: int, value: Any) -> Any:
        return items if type(items := self._before.get(key, (None, None))[1]) is not bytes else None

    def follow(self, origin: str, *path: Any) -> Any:
        """Return the object at a path from `references`."""
        value = {"input": self.root, "own": self._added, "added": self.shared.added}[origin]
        for key in path:
            value = (self._contents(id(value), value) if origin == "input" else value)[key]
        return value

    def changed(self, in_messages: bool) -> Snapshot:
        """Return the changed objects with the contents that the journal has for them."""
        shared, find = self.shared, self.references()
        known = (self._messages if in_messages or shared.unrecorded else {}) | self.own | shared.written
        return {key: was for key, was in known.items() if not _is_same(was[1], contents(was[0])) and find(key)}

    def is_shared(self, key: int) -> bool:
        """Return whether a concurrent step may have changed an object."""
        return any(key in peer or key not in self.own for peer in self.peers)

    def write(self, changes: list[Any], added: Iterable[Any]) -> None:
        """Note that the step's record has these pairs of objects and contents."""
        self._added += added
        for pair in [*changes, *((value, contents(value)) for value in self._added)]:
            self.shared.written[id(pair[0])] = pair

    def receive(self, changes: list[Any]) -> None:
        """Note that workflow code has got the record."""
        self.shared.forget_messages()
        for pair in changes:
            self.shared.received[id(pair[0])] = pair
            self.shared.unrecorded.pop(id(pair[0]), None)


def _is_same(before: Any, now: Any) -> bool:
    return before == now if type(before) is bytes else is_unchanged(before, now)
