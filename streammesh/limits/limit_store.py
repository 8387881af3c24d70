"""Stores, reads and changes the limits of a mesh.

All limits are in the first shard, because the script that starts a task checks them and can access only one shard.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from streammesh.errors import ConfigError
from streammesh.limits.limit import Limit, check_rate, usual_burst
from streammesh.limits.run_limits import RunLimits
from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.long_change import LongChange
from streammesh.store.store import Store
from streammesh.wire import option_checks
from streammesh.wire.durability import PRIMARY, Durability
from streammesh.wire.keys import LANES, Keys
from streammesh.wire.limit_options import TaskKey, check_key
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import check_text


@dataclass(frozen=True, slots=True)
class LimitState:
    """A snapshot of a limit.

    - ``concurrency``, ``rate``: The current values, or None if unlimited. ``rate`` is (count, seconds).
    - ``by``, ``declared``: Who overrode the limit, if anyone, and the values that the code declares.
    - ``holders``: The IDs of the tasks that hold a slot.
    - ``waiting``: The number of tasks in the wait queues of the limit's capabilities.
    - ``tokens``: How many tasks the rate allows to start now. None without a rate, or for a per-key limit.
    - ``workflows``: The workflows that use the limit, as ``name`` or ``name@version``.
    - ``runs_holding``, ``runs_waiting``: The number of runs that hold a slot, and of runs that wait for one.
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
    workflows: tuple[str, ...] = ()
    runs_holding: int = 0
    runs_waiting: int = 0

    @property
    def full(self) -> bool:
        """True if the limit may be blocking tasks or runs now. A per-key limit may block only some keys."""
        used = max(len(self.holders), self.runs_holding)
        return self.tokens == 0 or (self.concurrency is not None and used >= (1 if self.each else self.concurrency))


class Limits:
    """Reads and changes limits at runtime. Available as ``mesh.limits``."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._shard = [keys.prefix()]
        self._runs = RunLimits(store, keys)

    async def declare(self, limits: Iterable[Limit], capabilities: Mapping[str, str]) -> None:
        """Atomically store ``limits`` and each capability's `gates_word`. Operator overrides are kept."""
        flat = [arg for limit in limits for arg in limit.args()]
        capability_args = [arg for pair in capabilities.items() for arg in pair]
        reply = await self._store.run("limit_put", self._shard, [len(flat) // 7, *flat, *capability_args])
        await self._reopen(reply, LongChange(self._store, confirmed=False))

    async def _reopen(self, reply: str, change: LongChange) -> None:
        """Finish a change that affects more waiting keys than one script call visits.

        If this process exits first, the next agent that starts or the next change finishes it.
        """
        while reply == "more":
            reply = await change.run("limit_act", self._shard, ["reopen"])

    async def all(self) -> list[LimitState]:
        """Return all limits, sorted by name."""
        prefix = self._keys.prefix()
        lanes = [("ZCARD", self._keys.wait("*", lane)) for lane in LANES]
        (names, replies), (gated, queue_sizes), users = await asyncio.gather(
            self._store.each(
                ("SMEMBERS", self._keys.limits),
                ("HGETALL", f"{prefix}limit:*"),
                ("SMEMBERS", f"{prefix}slots:*"),
                ("PTTL", f"{prefix}rate:*"),
            ),
            self._store.each(("HKEYS", self._keys.gated), *lanes),
            self._runs.users(),
        )
        waiting = {name: sum(map(whole, sizes)) for name, sizes in zip(gated, queue_sizes, strict=True)}
        states = [
            _state(str(name), fields_of(fields), holders, rate_ttl_ms, waiting)
            for name, (fields, holders, rate_ttl_ms) in sorted(zip(names, replies, strict=True))
            if fields_of(fields)
        ]
        return [await self._with_runs(state, users) for state in states]

    async def _with_runs(self, state: LimitState, users: Mapping[str, tuple[str, ...]]) -> LimitState:
        if state.name not in users:
            return state
        holding, waiting = await self._runs.usage(state.name)
        return replace(state, workflows=users[state.name], runs_holding=holding, runs_waiting=waiting)

    async def get(self, name: str) -> LimitState | None:
        """Return the limit ``name``, or None if it does not exist."""
        fields = fields_of(await self._store.look("HGETALL", self._keys.limit(check_name(name, "limit"))))
        if not fields:
            return None
        queues = [
            (capability, self._keys.wait(capability, lane))
            for capability in fields.get("capabilities", "").split()
            for lane in LANES
        ]
        holders, rate_ttl_ms, *sizes = await self._store.commands(
            [
                ("SMEMBERS", self._keys.slots(name)),
                ("PTTL", self._keys.rate(name)),
                *(("ZCARD", queue) for _, queue in queues),
            ]
        )
        waiting = Counter[str]()
        for (capability, _), size in zip(queues, sizes, strict=True):
            waiting[capability] += whole(size)
        return await self._with_runs(_state(name, fields, holders, rate_ttl_ms, waiting), await self._runs.users())

    async def lines(self, capabilities: Iterable[str]) -> dict[str, tuple[int, int]]:
        """Map each limited capability to its number of waiting tasks and of stream entries that only wake agents."""
        gated = set(list_of(await self._store.look("HKEYS", self._keys.gated)))
        names = [name for name in capabilities if name in gated]
        queues = [(name, lane) for name in names for lane in LANES]
        replies = await self._store.commands(
            [("ZCARD", self._keys.wait(*queue)) for queue in queues]
            + [("XREVRANGE", self._keys.tasks(*queue), "+", "-", "COUNT", 1) for queue in queues]
        )
        found = dict.fromkeys(names, (0, 0))
        for (name, _), count, last in zip(queues, replies, replies[len(queues) :], strict=False):
            waiting, wakeups = found[name]
            has_wakeup = any("bell" in fields for _, fields in entries_of(last))
            found[name] = (waiting + whole(count), wakeups + has_wakeup)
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
        """Override a limit until `reset`. The change applies to the next task or run that starts.

        ``concurrency=0`` stops all starts. A limit on runs cannot have a rate. Raises ConfigError.
        """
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
            raise ConfigError(f"limit {name!r}: nothing to change; pass concurrency=, rate= or burst=")
        workflows = (await self._runs.users()).get(check_name(name, "limit"))
        if (
            workflows
            and burst is not None
            and not await self._store.look("HGET", self._keys.limit(name), "capabilities")
        ):
            raise ConfigError(
                f"limit {name!r} applies to the runs of {', '.join(workflows)}, so it cannot have a rate or a burst; "
                "change its concurrency instead"
            )
        if workflows and (concurrency or 0) > 1 and await self._store.look("HGET", self._keys.limit(name), "strict"):
            raise ConfigError(
                f"limit {name!r} keeps runs in strict order, so its concurrency must be 0 or 1, not {concurrency}; "
                "remove strict=True from its declaration to allow more"
            )
        await self._act(name, "set", check_name(name, "limit"), check_text(by, "by"), *pairs, for_runs=bool(workflows))

    async def reset(self, name: str, *, by: str = "client") -> None:
        """Remove an override and restore the declared values. Raises ConfigError."""
        args = "reset", check_name(name, "limit"), check_text(by, "by")
        await self._act(name, *args, for_runs=name in await self._runs.users())

    async def close(self, name: str, seconds: float, key: str = "") -> bool:
        """Block new starts for ``seconds``, only for ``key`` if the limit is per key.

        Returns False if the limit does not exist.
        """
        return await self._close(name, seconds, key, None)

    async def _close(self, name: str, seconds: float, key: str, level: Durability | None) -> bool:
        args = ["close", name, key, int(seconds * 1000)]
        return bool(await self._store.run("limit_act", self._shard, args, durability=level) == "ok")

    async def open(self, name: str, key: TaskKey | None = None, *, by: str = "client") -> bool:
        """Lift the throttle that `Throttled` or `close` has set. Returns False if there is none.

        A per-key limit opens only for ``key``, or for the tasks without a key. The task that raised `Throttled` keeps
        its own delay. Raises ConfigError or InvalidName.
        """
        word = "" if key is None else check_key(key)
        reply = await self._act(name, "open", check_name(name, "limit"), word, check_text(by, "by"))
        if reply == "shared":
            raise ConfigError(f"limit {name!r} is not per key, so it cannot open only for {word!r}; omit the key")
        return reply == "ok"

    async def skip(self, name: str, key: TaskKey, *, by: str = "client") -> tuple[str, ...]:
        """Unblock a key that a dead task has stopped (``on_dead="stop"``), and return the IDs of the dead tasks.

        Raises ConfigError or InvalidName.
        """
        reply = await self._act(name, "skip", check_name(name, "limit"), check_key(key), check_text(by, "by"))
        return tuple(reply.split()[1:])

    async def spend(self, name: str, task: str, attempt: int, tokens: float) -> bool:
        """Record the tokens that an attempt really used, and charge or refund the difference from its cost.

        Safe to repeat. Returns False if the limit does not exist.
        """
        # The attempt's outcome confirms this write, too.
        args = ["spend", name, task, attempt, f"{tokens:.12g}"]
        return bool(await self._store.run("limit_act", self._shard, args, durability=PRIMARY) == "ok")

    async def weigh(self, capability: str, key: TaskKey, weight: float) -> None:
        """Set the relative share of a key in a capability with ``fair=True``. The default is 1. Raises ConfigError."""
        weight = option_checks.number(weight, "weight", least=0.001, most=1000)
        name = check_name(capability, "capability")
        reply = await self._store.run("limit_act", self._shard, ["weight", name, check_key(key), f"{weight:.6g}"])
        if reply == "unfair":
            raise ConfigError(f"capability {name!r} does not use fair scheduling; declare it with fair=True")

    async def _act(self, name: str, *args: Any, for_runs: bool = False) -> str:
        with LongChange(self._store) as change:
            reply: str = await change.run("limit_act", self._shard, list(args))
            if reply == "missing":
                known = ", ".join(sorted(list_of(await self._store.look("SMEMBERS", self._keys.limits)))) or "none"
                raise ConfigError(
                    f"there is no limit {name!r} (existing limits: {known}); declare it with agent.limit(…)"
                )
            await self._reopen(reply, change)
            if for_runs:
                await self._runs.apply([name], change=change)
        return reply


def declared_as(stored: LimitState, limit: Limit) -> bool:
    """Return whether ``stored`` was declared as ``limit``, ignoring operator overrides."""
    declared = (",".join(limit.args()[1:5]), limit.each, limit.strict, limit.stops)
    return (stored.declared, stored.each, stored.strict, stored.stops) == declared


def _state(
    name: str, fields: Mapping[str, str], holders: Any, rate_ttl_ms: Any, waiting: Mapping[str, int]
) -> LimitState:
    """Build a `LimitState`. ``waiting`` maps each capability to its number of waiting tasks."""
    capabilities = tuple(fields.get("capabilities", "").split())
    rate, per = number(fields.get("rate")), number(fields.get("per"))
    burst, tokens = int(number(fields.get("burst"), 1)), None
    if rate and per and fields.get("each") != "key":
        # The rate key expires one second after the bucket has refilled.
        tokens = max(0, int(burst - max(0, whole(rate_ttl_ms) - 1000) * rate / per / 1000))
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
        sum(waiting.get(capability, 0) for capability in capabilities),
        tokens,
    )
