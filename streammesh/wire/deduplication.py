"""The options that deduplicate tasks: `Unique` and `Debounce`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from streammesh.wire.limit_options import TaskKey
from streammesh.wire.option_checks import one_of, seconds, switch


@dataclass(frozen=True, slots=True)
class Unique:
    """Allows one task per capability and ``key`` at a time. Enqueueing a duplicate returns the existing task.

    Options:

    - ``key`` defaults to the task's key (``key=`` in the call), and then to the whole capability.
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

    @property
    def pair(self) -> tuple[str, str]:
        """The name and value that `task_deduplicate` expects."""
        return self.verb, f"{self.words} {self.key}"
