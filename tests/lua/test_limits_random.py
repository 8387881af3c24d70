"""Limits under random load, with failures, deaths, cancellations and agents that sleep until an entry wakes them.

No limit may be exceeded, no task may stall, no key may leak, and only running tasks may hold slots. Runs against
scripts with injected bugs show that these tests can fail.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from streammesh.limits.limit import Limit
from streammesh.store import scripts
from tests.lua.limit_helpers import declare, flaws, members
from tests.lua.shard import Claimed, New, Outcome, Shard, again, complete, dead, fail, reject, release
from tests.support.seeds import seeds

LIMITS = (
    Limit.make("shared", concurrency=3),
    Limit.make("tenant", concurrency=1, each="key"),
    Limit.make("rate", concurrency=4, rate=(20, 10), burst=5),
    Limit.make("order", each="key", strict=True),
)
CAPABILITIES = {"a": "shared tenant", "b": "shared", "c": "tenant", "d": "rate shared", "e": "order", "f": "rate"}
KEYS = "uvw"


@dataclass
class Sleeper:
    """An agent as the claim loop is one: it looks for work when a claim said that there may be more, else it sleeps
    until its read brings an entry."""

    id: str
    slots: int = 2
    serves: str = "abcdef"
    look: bool = True
    held: list[Claimed] = field(default_factory=list)

    def step(self, shard: Shard) -> list[Claimed]:
        free = self.slots - len(self.held)
        if free <= 0:
            self.look = True
            return []
        streams = [f"tasks:{name}" for name in random.sample(self.serves, len(self.serves))]
        given = []
        if not self.look:
            given = next(([(one, entry)] for one in streams for entry in shard.read(self.id, one)), [])
            if not given:
                return []
        fresh = shard.claim(self.id, free, streams=streams, given=given)
        self.look = len(fresh) + shard.skipped >= free or bool(shard.over)
        self.held += fresh
        return fresh


def open_streams(shard: Shard) -> None:
    shard.run("stream_open", *CAPABILITIES, "ann.1", streams=[f"tasks:{name}" for name in CAPABILITIES])


class World:
    """A shard, its agents, and a ledger of its own of what began when."""

    def __init__(self, shard: Shard, seed: int) -> None:
        self.shard, self.dice = shard, random.Random(seed)
        random.seed(seed)
        shard.movable = True
        self.agents = [Sleeper(f"ann.{n}") for n in range(1, 4)]
        self.ahead = self.count = 0
        self.key_of: dict[str, str] = {}
        self.begun: dict[str, list[float]] = defaultdict(list)
        self.order: dict[str, list[str]] = defaultdict(list)
        declare(shard, *LIMITS, fair=bool(seed % 2), **CAPABILITIES)
        open_streams(shard)

    def now(self) -> float:
        return self.shard.now() + self.ahead

    def move(self, ms: int) -> None:
        self.ahead += ms
        self.shard.redis.set(self.shard.key("clock"), self.ahead)
        self.shard.fire()

    def enqueue(self) -> None:
        new = []
        for _ in range(self.dice.randint(1, 6)):
            capability, key = self.dice.choice(sorted(CAPABILITIES)), self.dice.choice(KEYS)
            self.count += 1
            id = f"{capability}{self.count:05}"
            self.key_of[id] = key
            new.append(New(id, capability=capability, extra={"key": key}))
        assert set(self.shard.enqueue(*new)) == {"ok"}

    def work(self, agent: Sleeper) -> None:
        for one in agent.step(self.shard):
            capability = one.id[0]
            for name in CAPABILITIES[capability].split():
                self.begun[name].append(self.now())
            if capability == "e":
                self.order[self.key_of[one.id]].append(one.id)
        for name in ("shared", "rate"):
            most = next(limit.concurrency for limit in LIMITS if limit.name == name)
            assert len(members(self.shard, f"slots:{name}")) <= (most or 0)
        for name in ("tenant", "order"):
            for key in KEYS:
                assert len(members(self.shard, f"slots:{name}:{key}")) <= 1

    def settle(self, agent: Sleeper, *, kindly: bool = False) -> None:
        if not agent.held:
            return
        one = agent.held.pop(self.dice.randrange(len(agent.held)))
        ends: list[Outcome] = [complete(one)] * 6
        if not kindly:
            ends += [fail(one, wait=500), again(one, wait=200), release(one), reject(one), dead(one)]
        assert self.shard.settle(agent.id, self.dice.choice(ends)) == ["ok"]

    def die(self, agent: Sleeper) -> None:
        """Its entries are taken over by the next one, bells that it has read as well."""
        heir = next(one for one in self.agents if one is not agent)
        streams = [f"tasks:{name}" for name in CAPABILITIES]
        for stream in streams:
            self.shard.age(agent.id, stream)
        found = self.shard.claim(heir.id, 20, streams=streams, orphans=[(stream, agent.id) for stream in streams])
        heir.held += found
        heir.look = True
        agent.held, agent.look = [], True

    def run(self, steps: int) -> None:
        for step in range(steps):
            agent = self.dice.choice(self.agents)
            match self.dice.randrange(20):
                case 0 | 1 | 2:
                    self.enqueue()
                case 3:
                    self.move(self.dice.randint(1, 400))
                case 4 if self.key_of:
                    self.shard.cancel(self.dice.choice(sorted(self.key_of)))
                case 5 if self.dice.random() < 0.2:
                    self.die(agent)
                case 6 | 7 | 8 | 9 | 10 | 11:
                    self.settle(agent)
                case _:
                    self.work(agent)
            if step % 50 == 0:
                assert flaws(self.shard, *CAPABILITIES) == []

    def finish(self) -> None:
        """Nobody is woken but by entries and by what is due."""
        for _ in range(600):
            for agent in self.agents:
                self.work(agent)
                self.settle(agent, kindly=True)
            self.move(100)
            if not any(one.held for one in self.agents) and not self.left():
                return
        raise AssertionError(f"these stand still: {self.left()[:10]}")

    def left(self) -> list[str]:
        lines = [id for name in CAPABILITIES for id in members(self.shard, f"wait:{name}")]
        return lines + [one for one in self.shard.due() if not one.startswith("limit ")]


@pytest.mark.costly
@pytest.mark.parametrize("seed", seeds(1, with_slow=10))
@pytest.mark.full
def test_limit_invariants_hold_under_random_load(shard: Shard, seed: int) -> None:
    world = World(shard, seed)
    world.run(400)
    world.finish()
    assert flaws(shard, *CAPABILITIES) == []
    for word in ("slots:*", "wait:*", "turns:*"):
        assert list(shard.redis.scan_iter(shard.key(word), count=10_000)) == []
    # In any 10 seconds at most 20 + 5 - 1 tokens start.
    starts = world.begun["rate"]
    assert all(after - before > 9_950 for before, after in zip(starts, starts[24:], strict=False))
    for ids in world.order.values():
        assert list(dict.fromkeys(ids)) == sorted(set(ids)), "strict order, through all retries"


# -- cases that random load does not find


def offered(shard: Shard, serves: str) -> list[str]:
    """The tasks that an idle agent begins, woken by an entry."""
    agent = Sleeper("idle.9", slots=9, serves=serves, look=False)
    return [one.id for _ in range(9) for one in agent.step(shard)]


def pass_on(shard: Shard) -> None:
    """A free slot is offered to every capability that waits for it: the first one may lack something else."""
    open_streams(shard)
    declare(shard, LIMITS[0], LIMITS[1], a="shared tenant", b="shared", c="tenant")
    shard.run("limit_act", "set", "shared", "tests", "concurrency", 1)
    streams = ["tasks:a", "tasks:b", "tasks:c"]
    shard.new("b1", capability="b")
    (b1,) = shard.claim(streams=streams)
    shard.enqueue(New("a1", capability="a", extra={"key": "v"}), New("b2", capability="b"))
    assert shard.claim(streams=streams) == []
    shard.settle("ann.1", complete(b1))
    shard.new("c1", capability="c", extra={"key": "v"})
    assert [one.id for one in shard.claim("cid.3", streams=["tasks:c"])] == ["c1"]
    assert offered(shard, "b") == ["b2"]


def skip(shard: Shard) -> None:
    """A key that its own limit holds back does not hold back the others."""
    open_streams(shard)
    declare(shard, LIMITS[1], a="tenant")
    streams = ["tasks:a"]
    shard.enqueue(*(New(id, capability="a", extra={"key": id[0]}) for id in ("v1", "v2", "w1")))
    assert [one.id for one in shard.claim(count=1, streams=streams)] == ["v1"]
    assert offered(shard, "a") == ["w1"]


def rest(shard: Shard) -> None:
    """An agent that has no slot for the next task wakes another one."""
    open_streams(shard)
    declare(shard, LIMITS[0], a="shared")
    shard.enqueue(New("a1", capability="a"), New("a2", capability="a"))
    assert [one.id for one in shard.claim(count=1, streams=["tasks:a"])] == ["a1"]
    assert offered(shard, "a") == ["a2"]


@pytest.mark.parametrize("case", [pass_on, skip, rest])
def test_task_blocked_by_a_limit_or_a_full_agent_does_not_hold_up_other_tasks(
    shard: Shard, case: Callable[[Shard], None]
) -> None:
    case(shard)


# -- mistakes that these tests have to find


def stands_still(shard: Shard) -> None:
    world = World(shard, 1)
    world.run(150)
    world.finish()


#: (file, right text, wrong text, the test that finds it)
MISTAKES = {
    "an agent without more slots wakes nobody": (
        "task_claim",
        "if next_in_line(queue, gates, false, now) then ring_bell(queue, now) end",
        "",
        rest,
    ),
    "a freed slot wakes nobody": ("lib/limits", "      open_bucket(bucket, now)\n", "", stands_still),
    "nobody comes back for new tokens": ("lib/next_in_line", "if at < math.huge then", "if false then", stands_still),
    "a free slot is offered once": (
        "lib/limits",
        "      ring_bell(queue, now)\n",
        "      return ring_bell(queue, now)\n",
        pass_on,
    ),
    "one key holds back the others": (
        "lib/next_in_line",
        "if not per_key then return nil end",
        "do return nil end",
        skip,
    ),
}


#: Those that only a random load finds take half a minute: with --slow.
EACH = [
    pytest.param(name, marks=pytest.mark.slow if test is stands_still else ()) for name, (*_, test) in MISTAKES.items()
]


@pytest.mark.parametrize("mistake", EACH)
def test_limit_tests_detect_each_bug_injected_into_the_lua_scripts(
    shard: Shard, mistake: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, right, wrong, test = MISTAKES[mistake]
    sources = scripts._sources()
    assert right in sources[name]
    monkeypatch.setitem(sources, name, sources[name].replace(right, wrong))
    forget = (scripts.load_script.cache_clear, scripts._parts.cache_clear)
    for one in forget:
        one()
    try:
        with pytest.raises(AssertionError):
            test(shard)
    finally:
        monkeypatch.undo()
        for one in forget:
            one()
