"""The options that deduplicate tasks: `Unique` and `Debounce`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256

from streammesh.wire.limit_options import TaskKey
from streammesh.wire.option_checks import one_of, seconds, switch


@dataclass(frozen=True, slots=True)
class Unique:
    """Allows one task per capability and ``key`` at a time. Enqueueing a duplicate returns the existing task.

    Options:

    - ``key`` defaults to the task's key (``key=`` in the call). Without either, a call with a payload raises
      `ConfigError`, and other calls share a task if their headers are equal.
    - ``until="finished"`` holds the key until the task ends. With ``"started"``, one task may run while another waits.
    - ``within`` keeps a succeeded task's key until this many seconds after it was enqueued.
    - ``then="replace"`` makes the new task win. The existing task is cancelled, or asked to stop if it is running.
    """

    key: TaskKey | None = None
    until: str = "finished"
    within: float | timedelta = 0.0
    then: str = "keep"

    def __post_init__(self) -> None:
        self.words()

    def words(self) -> str:
        """Encode the option, without its key, for `task_deduplicate`. Raises ConfigError."""
        until = one_of(self.until, "until", ("finished", "started"))
        within = int(seconds(self.within, "within") * 1000)
        return f"{until} {within} {one_of(self.then, 'then', ('keep', 'replace'))}"


@dataclass(frozen=True, slots=True)
class Debounce:
    """Merges a series of calls into one task, which starts ``wait`` seconds after the last call and at most ``longest``
    seconds after the first. The task has the payload, headers and options of the last call. It does not start before
    the previous task with the same debounce key has ended.

    ``key`` is as in `Unique`. With ``collect``, each payload has one field, a list, and the task receives the
    concatenated lists of up to about a thousand calls or 1 MiB, and their latest deadline. Such calls need no key.
    """

    wait: float | timedelta
    longest: float | timedelta | None = None
    key: TaskKey | None = None
    collect: bool = False

    def __post_init__(self) -> None:
        self.words()

    def words(self) -> str:
        """Encode the option, without its key, for `task_deduplicate`. Raises ConfigError."""
        wait = seconds(self.wait, "debounce", least=0.001)
        longest = 0.0 if self.longest is None else seconds(self.longest, "longest", least=wait)
        return f"{int(wait * 1000)} {int(longest * 1000)} {switch(self.collect, 'collect'):d}"


@dataclass(frozen=True, slots=True)
class Deduplication:
    """One call's encoded option. ``verb`` and ``words`` form the task's first pair, and ``key`` selects its shard."""

    verb: str
    words: str
    key: str
    #: Whether the call has no key, payload or headers. Its task serves all callers, so it inherits no headers.
    for_everyone: bool = False

    def pair(self, explicit_id: bool = False) -> tuple[str, str]:
        """Return what `task_deduplicate` expects. An explicit ID becomes an alias of the task that the call joins."""
        return self.verb, f"{self.words.replace('keep', 'alias') if explicit_id else self.words} {self.key}"


def default_key(capability: str, headers: Mapping[str, str]) -> str:
    """Return the key that the calls without a key share if they have the header fields ``headers``."""
    # The trace context differs for each call.
    pairs = sorted(pair for pair in headers.items() if pair[0] not in ("header.tracestate", "header.baggage"))
    # The text before the colon selects the shard.
    return f"{capability}:{sha256(ascii(pairs).encode()).hexdigest()[:24]}" if pairs else capability
