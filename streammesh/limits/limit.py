"""Validation and encoding of the limits that an agent declares."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from streammesh.errors import ConfigError
from streammesh.wire import option_checks
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import shown

#: Limits per capability or workflow. Each one is checked every time a task or run starts.
MAX_LIMITS = 4


@dataclass(frozen=True, slots=True)
class Limit:
    """A declared limit.

    At most ``concurrency`` tasks run at a time, and ``rate`` caps starts as (count, seconds). None means unlimited.
    ``each`` applies the limit per key. ``strict`` keeps a key's tasks in order across retries. ``stops`` makes a dead
    task block the later tasks of its key.
    """

    name: str
    concurrency: int | None = None
    rate: tuple[int, float] | None = None
    burst: int = 1
    each: bool = False
    strict: bool = False
    stops: bool = False

    @staticmethod
    def make(
        name: str,
        concurrency: int | None = None,
        rate: tuple[int, float] | None = None,
        burst: int | None = None,
        each: str | None = None,
        strict: bool = False,
        on_dead: str = "next",
    ) -> Limit:
        """Validate the arguments of `Agent.limit` and build the limit. Raises ConfigError."""
        name = check_name(name, "limit")
        where = f"limit {name!r}"
        if each not in (None, "key"):
            raise ConfigError(f"{where}: each={shown(each)} is invalid: expected 'key' or None")
        if option_checks.switch(strict, f"{where}: strict"):
            if each != "key":
                raise ConfigError(
                    f"{where}: strict=True requires each='key', because it orders the tasks of each key; add each='key'"
                )
            if concurrency not in (None, 1):
                raise ConfigError(
                    f"{where}: strict=True cannot be combined with concurrency={shown(concurrency)}, because a strict "
                    "limit runs one task per key at a time; omit concurrency="
                )
            concurrency = 1
        stops = option_checks.one_of(on_dead, f"{where}: on_dead", ("next", "stop")) == "stop"
        if stops and not strict:
            raise ConfigError(f"{where}: on_dead='stop' needs strict ordering; add each='key', strict=True")
        if concurrency is None and rate is None:
            raise ConfigError(
                f"{where} limits nothing; pass concurrency=20 to allow 20 concurrent tasks, or rate=(500, 60) to allow "
                "500 tasks in 60 seconds"
            )
        if concurrency is not None:
            option_checks.whole(concurrency, f"{where}: concurrency", least=1)
        if rate is None and burst is not None:
            raise ConfigError(f"{where}: burst= needs a rate; add rate=(500, 60), or omit burst=")
        count, seconds = check_rate(rate, where) if rate is not None else (0, 0.0)
        checked_rate = (count, seconds) if rate is not None else None
        if burst is None:
            burst = usual_burst(*checked_rate) if checked_rate else 1
        option_checks.whole(burst, f"{where}: burst", least=1)
        return Limit(name, concurrency, checked_rate, burst, each == "key", strict, stops)

    def args(self) -> tuple[str, str, str, str, str, str, str]:
        """Return the limit as arguments for the `limit_put` script."""
        rate, per = (str(self.rate[0]), f"{self.rate[1]:.3f}") if self.rate else ("", "")
        concurrency = "" if self.concurrency is None else str(self.concurrency)
        burst = str(self.burst) if self.rate else ""
        order = "stop" if self.stops else "1" if self.strict else ""
        return self.name, concurrency, rate, per, burst, "key" if self.each else "", order


def usual_burst(count: int, seconds: float) -> int:
    """Return the default burst for a rate.

    A burst of 1 ensures that no window of ``seconds`` has more than ``count`` starts. Agents wake only every few ms,
    so a fast rate needs a burst of 50 ms worth of tokens.
    """
    return max(1, int(count / seconds / 20))


def check_rate(rate: object, where: str) -> tuple[int, float]:
    """Validate a rate and return it as (count, seconds). Raises ConfigError."""
    if not isinstance(rate, tuple | list) or len(rate) != 2:
        raise ConfigError(
            f"{where}: rate={shown(rate)} is invalid: expected (count, seconds), such as (500, 60) for 500 tasks in 60 "
            "seconds"
        )
    count = option_checks.whole(rate[0], f"{where}: rate count", least=1)
    return count, option_checks.seconds(rate[1], f"{where}: rate period", least=0.001, most=10**7)


def gates_word(capability: str, names: Iterable[str], fair: bool, declared: Mapping[str, Limit]) -> str:
    """Encode a capability's ordering and limit names for the scripts. Returns '' if it has neither.

    Raises ConfigError for an undeclared limit.
    """
    wanted = _named_limits(f"capability {capability!r}", names, declared)
    if not wanted and not fair:
        return ""
    return " ".join(["fair" if fair else "line", *wanted])


def run_gates(workflow: str, names: Iterable[str], declared: Mapping[str, Limit], shards: int = 1) -> str:
    """Encode a workflow's limit names for the scripts. Raises ConfigError for a limit that runs cannot have."""
    limits = [declared[name] for name in _named_limits(f"workflow {workflow!r}", names, declared)]
    for limit in limits:
        problem = f"workflow {workflow!r} cannot use the limit {limit.name!r}"
        if limit.rate:
            raise ConfigError(
                f"{problem}, because rate= applies only to tasks; put the rate on a capability that the workflow calls"
            )
        if limit.stops:
            raise ConfigError(f"{problem}, because on_dead='stop' applies only to tasks; omit on_dead=")
        if shards > 1 and not limit.each:
            raise ConfigError(
                f"{problem}, because runs cannot be counted across the {shards} shards of this mesh; add each='key', "
                "or use a mesh with one shard"
            )
    return in_joining_order(limits)


def in_joining_order(limits: Iterable[Limit]) -> str:
    """Join the names of a workflow's limits.

    All runs join their limits in the same order, so they cannot deadlock. Per-key limits come first, so that one key's
    backlog does not fill a shared limit.
    """
    return " ".join(limit.name for limit in sorted(limits, key=lambda one: (not one.strict, not one.each, one.name)))


def _named_limits(owner: str, names: Iterable[str], declared: Mapping[str, Limit]) -> list[str]:
    wanted = list(dict.fromkeys(option_checks.several(names, f"{owner}: limits")))
    for name in wanted:
        if name not in declared:
            raise ConfigError(
                f"{owner} names the limit {shown(name)}, which this agent does not declare; call "
                f"agent.limit({shown(name)}, concurrency=…) before it starts"
            )
    if len(wanted) > MAX_LIMITS:
        raise ConfigError(f"{owner} has {len(wanted)} limits; the maximum is {MAX_LIMITS}, so remove some from limits=")
    return wanted
