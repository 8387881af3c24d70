"""Options of a task that is asked for more than once: one at a time, or one for many calls in a row."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from streammesh.errors import ConfigError, InvalidPayload
from streammesh.wire.duration_checks import shown
from streammesh.wire.limit_options import TaskKey, check_key
from streammesh.wire.option_checks import one_of, seconds, switch


@dataclass(frozen=True, slots=True)
class Unique:
    """There is one task of a capability with this ``key`` at a time: who enqueues another one gets the one that is
    there.

    Without a key that of the task counts (``key=`` of the call), else there is one in the whole capability. ``until``
    is ``finished``, or ``started``: then one runs, and one waits at most. ``within`` seconds after it was enqueued it
    still counts, though it has succeeded by then. ``then="replace"`` lets the newcomer win: the task that is there is
    cancelled, or asked to stop where it runs.
    """

    key: TaskKey | None = None
    until: str = "finished"
    within: float | timedelta = 0.0
    then: str = "keep"

    def __post_init__(self) -> None:
        self.words()

    def words(self) -> str:
        """The option as `task_deduplicate` takes it, without the key. Raises ConfigError."""
        until = one_of(self.until, "until", ("finished", "started"))
        within = int(seconds(self.within, "within") * 1000)
        return f"{until} {within} {one_of(self.then, 'then', ('keep', 'replace'))}"


@dataclass(frozen=True, slots=True)
class Debounce:
    """Merges a series of calls into one task, which starts ``wait`` seconds after the last call and at most ``longest``
    seconds after the first. The task has the payload, headers and options of the last call. It does not start before
    the previous task with the same debounce key has ended.

    ``key`` defaults to the task's key, and then to the capability. With ``collect``, each payload has one field, a
    list, and the task receives the concatenated lists of up to about a thousand calls or 1 MiB.
    """

    wait: float | timedelta
    longest: float | timedelta | None = None
    key: TaskKey | None = None
    collect: bool = False

    def __post_init__(self) -> None:
        self.words()

    def words(self) -> str:
        """The option as `task_deduplicate` takes it, without the key. Raises ConfigError."""
        wait = seconds(self.wait, "debounce", least=0.001)
        longest = 0.0 if self.longest is None else seconds(self.longest, "longest", least=wait)
        return f"{int(wait * 1000)} {int(longest * 1000)} {switch(self.collect, 'collect'):d}"


@dataclass(frozen=True, slots=True)
class Deduplication:
    """The option of one call: ``verb`` and ``words`` are the first pair of its task; ``key`` decides its shard."""

    verb: str
    words: str
    key: str

    @property
    def pair(self) -> tuple[str, str]:
        """The pair as `task_deduplicate` takes it."""
        return self.verb, f"{self.words} {self.key}"


def deduplication(
    unique: str | Unique | None,
    debounce: float | timedelta | Debounce | None,
    capability: str,
    key: TaskKey | None,
    payload: Mapping[str, Any],
    *,
    placed: bool = False,
) -> Deduplication:
    """One of the two options of a call for ``capability`` with ``key`` and ``payload``; ``placed``: the call says which
    id the task has, or when it begins. Raises ConfigError, InvalidName, InvalidPayload."""
    if unique is not None and debounce is not None:
        raise ConfigError("unique= and debounce= are both given; give one: a debounced task is one at a time, too")
    if debounce is not None and placed:
        raise ConfigError("debounce= says when the task begins, and of which call: leave id=, delay= and at= out")
    one: Unique | Debounce
    if debounce is not None:
        verb, one = "debounce", debounce if isinstance(debounce, Debounce) else Debounce(debounce)
        if one.collect:
            _check_list(payload)
    elif isinstance(unique, str | Unique):
        verb, one = "unique", Unique(unique) if isinstance(unique, str) else unique
    else:
        raise ConfigError(
            f"unique={shown(unique)} is not usable: expected a key, such as 'q3', or Unique(…); put a field of the "
            "payload that is called so into a dict"
        )
    key = one.key if one.key is not None else key
    return Deduplication(verb, one.words(), capability if key is None else check_key(key))


def _check_list(payload: Mapping[str, Any]) -> None:
    if len(payload) == 1:
        ((name, value),) = payload.items()
        if isinstance(value, list | tuple) and str(name).isascii() and str(name).isidentifier():
            return
    raise InvalidPayload(
        "collect=True joins the lists of many calls: give the payload one field, a list, such as docs=[…]; got "
        f"{shown(dict(payload))}"
    )
