"""The limits of one mesh: what agents declare, what operators change, and who holds their slots.

They live in the first shard of a mesh: the script that starts a task asks them, and a script sees one shard.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from streammesh.errors import ConfigError
from streammesh.limits.limit import Limit, check_rate, usual_burst
from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire import option_checks
from streammesh.wire.keys import LANES, Keys
from streammesh.wire.limit_options import TaskKey, check_key
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import check_text

__all__ = [
    "LimitState",
    "Limits",
]


@dataclass(frozen=True, slots=True)
class LimitState:
    """A limit as it is now. ``concurrency`` and ``rate`` (number, seconds) are None where they do not limit;
    ``declared`` are those of the code, where ``by`` has changed them. ``holders`` are the ids of the tasks that have a
    slot; ``waiting`` counts the tasks in the lines of its capabilities. ``tokens``: how many may begin at once by its
    rate; None without a rate, and where each key has one of its own.
    """

    name: str
    concurrency: int | None
    rate: tuple[float, float] | None
    burst: int
    each: bool
    strict: bool
    stops: bool
    capabilities: tuple[str, ...]
    by: str
    at: str
    declared: str
    holders: tuple[str, ...]
    waiting: int
    tokens: int | None

    @property
    def full(self) -> bool:
        """Whether it may keep tasks from beginning now; where each key has its own, those of some keys."""
        used = len(self.holders)
        return self.tokens == 0 or (self.concurrency is not None and used >= (1 if self.each else self.concurrency))


class Limits:
    """The limits of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._shard = [keys.prefix()]

    async def declare(self, limits: Iterable[Limit], capabilities: Mapping[str, str]) -> None:
        """Write ``limits``, and the `gates_word` of each of ``capabilities``. Atomic. An operator's value stays."""
        flat = [word for limit in limits for word in limit.args()]
        said = [word for pair in capabilities.items() for word in pair]
        await self._reopen(await self._store.run("limit_put", self._shard, [len(flat) // 7, *flat, *said]))

    async def _reopen(self, reply: str) -> None:
        """Finish a change that affects more waiting keys than one script call visits.

        If this process exits first, the next agent that starts or the next change finishes it.
        """
        while reply == "more":
            reply = await self._store.run("limit_act", self._shard, ["reopen"])

    async def all(self) -> list[LimitState]:
        """Every limit, by name."""
        prefix = self._keys.prefix()
        lanes = [("ZCARD", self._keys.wait("*", lane)) for lane in LANES]
        (names, said), (gated, lines) = await asyncio.gather(
            self._store.each(
                ("SMEMBERS", self._keys.limits),
                ("HGETALL", f"{prefix}limit:*"),
                ("SMEMBERS", f"{prefix}slots:*"),
                ("PTTL", f"{prefix}rate:*"),
            ),
            self._store.each(("HKEYS", self._keys.gated), *lanes),
        )
        waiting = {name: sum(map(whole, sizes)) for name, sizes in zip(gated, lines, strict=True)}
        return [
            _state(str(name), fields_of(fields), holders, full, waiting)
            for name, (fields, holders, full) in sorted(zip(names, said, strict=True))
            if fields_of(fields)
        ]

    async def get(self, name: str) -> LimitState | None:
        """One limit; None where there is none of that name."""
        fields = fields_of(await self._store.look("HGETALL", self._keys.limit(check_name(name, "limit"))))
        if not fields:
            return None
        lines = [(one, self._keys.wait(one, lane)) for one in fields.get("capabilities", "").split() for lane in LANES]
        holders, full, *sizes = await self._store.commands(
            [
                ("SMEMBERS", self._keys.slots(name)),
                ("PTTL", self._keys.rate(name)),
                *(("ZCARD", line) for _, line in lines),
            ]
        )
        waiting = Counter[str]()
        for (capability, _), size in zip(lines, sizes, strict=True):
            waiting[capability] += whole(size)
        return _state(name, fields, holders, full, waiting)

    async def lines(self, capabilities: Iterable[str]) -> dict[str, tuple[int, int]]:
        """Of those that have limits: how many tasks wait in their lines, and how many entries of their streams only
        wake agents."""
        gated = set(list_of(await self._store.look("HKEYS", self._keys.gated)))
        names = [name for name in capabilities if name in gated]
        asked = [(name, lane) for name in names for lane in LANES]
        replies = await self._store.commands(
            [("ZCARD", self._keys.wait(*one)) for one in asked]
            + [("XREVRANGE", self._keys.tasks(*one), "+", "-", "COUNT", 1) for one in asked]
        )
        found = dict.fromkeys(names, (0, 0))
        for (name, _), count, last in zip(asked, replies, replies[len(asked) :], strict=False):
            waiting, bells = found[name]
            bell = any("bell" in fields for _, fields in entries_of(last))
            found[name] = (waiting + whole(count), bells + bell)
        return found

    async def set(
        self,
        name: str,
        *,
        concurrency: int | None = None,
        rate: tuple[int, float] | None = None,
        burst: int | None = None,
        by: str = "client",
    ) -> None:
        """Change a limit while agents are at work: the next start obeys it, until `reset`. ``concurrency`` 0 lets
        nothing begin. Raises ConfigError."""
        pairs: list[Any] = []
        if concurrency is not None:
            pairs += ("concurrency", option_checks.whole(concurrency, "concurrency"))
        if rate is not None:
            count, seconds = check_rate(rate, f"limit {name!r}")
            pairs += ("rate", count, "per", f"{seconds:.3f}")
            burst = usual_burst(count, seconds) if burst is None else burst
        if burst is not None:
            pairs += ("burst", option_checks.whole(burst, "burst", least=1))
        if not pairs:
            raise ConfigError(f"limit {name!r}: nothing to change; give concurrency=, rate= or burst=")
        await self._act(name, "set", check_name(name, "limit"), check_text(by, "by"), *pairs)

    async def reset(self, name: str, *, by: str = "client") -> None:
        """Let the values of the code count again. Raises ConfigError."""
        await self._act(name, "reset", check_name(name, "limit"), check_text(by, "by"))

    async def close(self, name: str, seconds: float, key: str = "") -> bool:
        """Let nothing begin under the limit for so many seconds, or nothing of ``key`` where each key has its own.
        False where there is no such limit."""
        said = await self._store.run("limit_act", self._shard, ["close", name, key, int(seconds * 1000)])
        return bool(said == "ok")

    async def skip(self, name: str, key: TaskKey, *, by: str = "client") -> tuple[str, ...]:
        """Let the next task of a key begin, where a dead one holds it up (``on_dead="stop"``); returns the ids of the
        dead. Raises ConfigError, InvalidName."""
        said = await self._act(name, "skip", check_name(name, "limit"), check_key(key), check_text(by, "by"))
        return tuple(said.split()[1:])

    async def spend(self, name: str, task: str, attempt: int, tokens: float) -> bool:
        """An attempt of a task has used so many tokens of a rate, not as many as its cost: the difference is taken, or
        given back. False where there is no such limit. Safe to repeat."""
        said = await self._store.run("limit_act", self._shard, ["spend", name, task, attempt, f"{tokens:.12g}"])
        return bool(said == "ok")

    async def weigh(self, capability: str, key: TaskKey, weight: float) -> None:
        """Give a key of a capability with fair=True ``weight`` turns for each one of the others. Raises ConfigError."""
        weight = option_checks.number(weight, "weight", least=0.001, most=1000)
        name = check_name(capability, "capability")
        said = await self._store.run("limit_act", self._shard, ["weight", name, check_key(key), f"{weight:.6g}"])
        if said == "unfair":
            raise ConfigError(f"the keys of capability {name!r} do not share turns; declare it with fair=True")

    async def _act(self, name: str, *args: Any) -> str:
        said: str = await self._store.run("limit_act", self._shard, list(args))
        if said == "missing":
            known = ", ".join(sorted(list_of(await self._store.look("SMEMBERS", self._keys.limits)))) or "none"
            raise ConfigError(f"there is no limit {name!r}; there are: {known}. Agents declare them: agent.limit(…)")
        await self._reopen(said)
        return said


def _state(name: str, fields: Mapping[str, str], holders: Any, full: Any, waiting: Mapping[str, int]) -> LimitState:
    """A limit from its record, the replies with its holders and with the life of its tokens' key, and how many tasks of
    each capability wait in line."""
    capabilities = tuple(fields.get("capabilities", "").split())
    rate, per = number(fields.get("rate")), number(fields.get("per"))
    burst, tokens = int(number(fields.get("burst"), 1)), None
    if rate and per and fields.get("each") != "key":
        # The key lives for a second longer than its tokens are taken.
        tokens = max(0, int(burst - max(0, whole(full) - 1000) * rate / per / 1000))
    return LimitState(
        name,
        int(number(fields["concurrency"])) if fields.get("concurrency") else None,
        (rate, per) if rate and per else None,
        burst,
        fields.get("each") == "key",
        bool(fields.get("strict")),
        fields.get("strict") == "stop",
        capabilities,
        fields.get("by", ""),
        fields.get("at", ""),
        fields.get("declared", ""),
        tuple(sorted(list_of(holders))),
        sum(waiting.get(one, 0) for one in capabilities),
        tokens,
    )
