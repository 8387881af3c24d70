"""One limit as an agent declares it, and what a capability says about its order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from streammesh.errors import ConfigError
from streammesh.wire import option_checks
from streammesh.wire.duration_checks import shown
from streammesh.wire.names import check_name

#: The most limits of one capability: each is asked for every task.
MOST_LIMITS = 4


@dataclass(frozen=True, slots=True)
class Limit:
    """At most ``concurrency`` tasks run at once, and ``rate`` (n, seconds) start; None does not limit. ``each`` says
    whether every key has a limit of its own, ``strict`` whether its tasks keep their order through retries, ``stops``
    whether a dead one holds up those behind it."""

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
        """Check a limit when it is declared. Raises ConfigError."""
        name = check_name(name, "limit")
        where = f"limit {name!r}"
        if each not in (None, "key"):
            raise ConfigError(f"{where}: each={shown(each)} is not usable: expected 'key', or leave it out")
        if option_checks.switch(strict, f"{where}: strict"):
            if each != "key":
                raise ConfigError(f"{where}: strict=True is an order for each key; add each='key'")
            if concurrency not in (None, 1):
                raise ConfigError(f"{where}: strict=True lets one task of a key run at once; leave concurrency= out")
            concurrency = 1
        stops = option_checks.one_of(on_dead, f"{where}: on_dead", ("next", "stop")) == "stop"
        if stops and not strict:
            raise ConfigError(f"{where}: on_dead='stop' is for a strict order; add each='key', strict=True")
        if concurrency is None and rate is None:
            raise ConfigError(f"{where} limits nothing; give concurrency=20, or rate=(500, 60) for 500 in 60 seconds")
        if concurrency is not None:
            option_checks.whole(concurrency, f"{where}: concurrency", least=1)
        if rate is None and burst is not None:
            raise ConfigError(f"{where}: burst= belongs to a rate; add rate=(500, 60), or leave it out")
        count, seconds = check_rate(rate, where) if rate is not None else (0, 0.0)
        rated = (count, seconds) if rate is not None else None
        if burst is None:
            burst = usual_burst(*rated) if rated else 1
        option_checks.whole(burst, f"{where}: burst", least=1)
        return Limit(name, concurrency, rated, burst, each == "key", strict, stops)

    def args(self) -> tuple[str, str, str, str, str, str, str]:
        """The limit as the script `limit_put` takes it."""
        rate, per = (str(self.rate[0]), f"{self.rate[1]:.3f}") if self.rate else ("", "")
        most = "" if self.concurrency is None else str(self.concurrency)
        burst = str(self.burst) if self.rate else ""
        order = "stop" if self.stops else "1" if self.strict else ""
        return self.name, most, rate, per, burst, "key" if self.each else "", order


def usual_burst(count: int, seconds: float) -> int:
    """How many begin at once where nobody says it: one, so that no stretch of that time sees more than ``count``. The
    server wakes agents every few ms, so a fast rate needs what comes in 50 ms."""
    return max(1, int(count / seconds / 20))


def check_rate(rate: object, where: str) -> tuple[int, float]:
    """(number, seconds) of a rate. Raises ConfigError."""
    if not isinstance(rate, tuple | list) or len(rate) != 2:
        raise ConfigError(f"{where}: rate={shown(rate)} is not usable: expected (500, 60) for 500 in 60 seconds")
    count = option_checks.whole(rate[0], f"{where}: the number of rate", least=1)
    return count, option_checks.seconds(rate[1], f"{where}: the time of rate", least=0.001, most=10**7)


def gates_word(capability: str, names: Iterable[str], fair: bool, declared: Mapping[str, Limit]) -> str:
    """The order of a capability and the names of its limits, as scripts read them; '' where it has neither. Raises
    ConfigError for a limit that is not declared."""
    wanted = list(dict.fromkeys(option_checks.several(names, f"capability {capability!r}: limits")))
    for name in wanted:
        if name not in declared:
            raise ConfigError(
                f"capability {capability!r} names the limit {shown(name)}, which this agent does not declare; write "
                f"agent.limit({shown(name)}, concurrency=…) before it starts"
            )
    if len(wanted) > MOST_LIMITS:
        raise ConfigError(f"capability {capability!r} has {len(wanted)} limits; {MOST_LIMITS} are the most")
    if not wanted and not fair:
        return ""
    return " ".join(["fair" if fair else "line", *wanted])
