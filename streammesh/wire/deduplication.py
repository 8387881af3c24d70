"""The options that deduplicate tasks: `Unique` and `Debounce`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from streammesh.errors import ConfigError, InvalidPayload
from streammesh.wire.limit_options import TaskKey, check_key
from streammesh.wire.option_checks import one_of, seconds, switch
from streammesh.wire.rewording import error_message
from streammesh.wire.text_checks import shown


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


def deduplication(
    unique: str | Unique | None,
    debounce: float | timedelta | Debounce | None,
    capability: str,
    key: TaskKey | None,
    payload: Mapping[str, Any],
    *,
    placed: bool = False,
) -> Deduplication:
    """Validate and encode ``unique`` or ``debounce``. Raises ConfigError, InvalidName or InvalidPayload.

    ``placed`` is true if the call sets the task's ID or start time.
    """
    if unique is not None and debounce is not None:
        raise ConfigError(
            error_message(
                "unique-and-debounce", "pass unique= or debounce=, not both; a debounced task is already unique"
            )
        )
    if debounce is not None and placed:
        raise ConfigError(
            "debounce= cannot be combined with id=, delay= or at=, because debouncing decides which call runs and "
            "when; omit those options, or omit debounce="
        )
    option: Unique | Debounce
    if debounce is not None:
        kind, option = "debounce", debounce if isinstance(debounce, Debounce) else Debounce(debounce)
        if option.collect:
            _check_list(payload)
    elif isinstance(unique, str | Unique):
        kind, option = "unique", Unique(unique) if isinstance(unique, str) else unique
    else:
        raise ConfigError(
            error_message(
                "unique-type",
                "invalid unique={value}: expected a string or Unique(…). If you meant a payload field named 'unique', "
                "pass the payload as a dict",
                value=shown(unique),
            )
        )
    key = option.key if option.key is not None else key
    return Deduplication(kind, option.words(), capability if key is None else check_key(key))


def _check_list(payload: Mapping[str, Any]) -> None:
    if len(payload) == 1:
        ((name, value),) = payload.items()
        if isinstance(value, list | tuple) and str(name).isascii() and str(name).isidentifier():
            return
    raise InvalidPayload(
        error_message(
            "collect-payload",
            "collect=True needs a payload with exactly one field, whose value is a list, such as docs=[…]; got "
            "{payload}",
            payload=shown(dict(payload)),
        )
    )
