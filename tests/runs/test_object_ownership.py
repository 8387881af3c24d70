"""A step gets a copy of an object that the run owns, and a reference to an object that outlives the run."""

from __future__ import annotations

import asyncio
import functools
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sized
from dataclasses import dataclass, field
from typing import Any

import pytest
import tenacity

from streammesh import Agent, Mesh
from streammesh.errors import ConfigError, RunFailed
from streammesh.runs.run import Run
from streammesh.testing.until_idle import run_until_idle, working
from tests.runs.lazy_clients import get_client
from tests.runs.shapes import Shape
from tests.runs.world import World, execute


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)

    def reserve(self, item: str) -> int:
        self.items.append(item)
        return len(self.items)


def size(found: Sized) -> int:
    return len(found)


class Shop:
    def __init__(self, run: Run) -> None:
        self.run, self.cart = run, Cart()


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any) -> Any:
        return function(*args)

    return call


async def together(run: Run) -> Any:
    cart, found = Cart(), list[str]()
    await asyncio.gather(run.step(cart.reserve, "pen"), run.step(functools.partial(cart.reserve, "cup")))
    await asyncio.gather(run.step(found.append, "pen"), asyncio.create_task(run.step(cart.reserve, "ink")))
    for one in asyncio.as_completed([run.step(cart.reserve, item) for item in "ab"]):
        await one
    return cart.items + found


async def undone(run: Run) -> Any:
    cart = Cart()
    try:
        async with run.saga() as saga:
            saga.undo(run.step, cart.reserve, "pen")
            raise ZeroDivisionError
    except ZeroDivisionError:
        return cart.items


async def inside(run: Run) -> Any:
    shop, carts = Shop(run), {"ada": Cart()}
    await run.step(shop.cart.reserve, "pen")
    await run.step(carts["ada"].reserve, "pen")
    return shop.cart.items + carts["ada"].items


async def wrapped(run: Run) -> Any:
    found = list[int]()

    def fetch(n: int) -> int:
        found.append(n)
        return n

    ways: list[Callable[..., Any]] = [logged, functools.cache, tenacity.retry(stop=tenacity.stop_after_attempt(2))]
    for way in ways:
        step = way(fetch)
        await run.step(step, 1)
        await run.step(way(fetch), 1)
        await run.step(way(lambda n: found.append(n)), 1)
        await asyncio.gather(run.step(step, 1))
    return found


async def helped(run: Run) -> Any:
    async def part() -> list[int]:
        found = list[int]()

        def fetch(n: int) -> int:
            found.append(n)
            return n

        await asyncio.gather(*(run.step(fetch, n) for n in range(2)))
        return found

    return await asyncio.gather(part(), part(), counted(run))


async def counted(run: Run) -> list[int]:
    n = 0

    def count() -> int:
        nonlocal n
        n += 1
        return n

    return [*await asyncio.gather(run.step(count), run.step(count)), n]


def counter() -> Callable[[], int]:
    n = 0

    def count() -> int:
        nonlocal n
        n += 1
        return n

    return count


async def handed(run: Run) -> Any:
    count = counter()
    return [await run.step(count), await run.step(count)]


@pytest.mark.parametrize(
    ("function", "result"),
    [
        (together, []),
        (undone, []),
        (inside, []),
        (wrapped, []),
        (helped, [[], [], [1, 1, 0]]),
        (handed, [1, 1]),
    ],
)
def test_step_cannot_mutate_workflow_variables_regardless_of_which_code_starts_the_step(
    function: Callable[..., Any], result: Any
) -> None:
    assert World(Shape(function.__name__, function)).run() == ("succeeded", result)
    assert World(Shape(function.__name__, function), crash=0.3).run() == ("succeeded", result)


CLOSED: list[str] = []


class Client:
    """It closes something when nobody uses it any more."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def get(self, path: str) -> int:
        self.calls.append(path)
        return len(self.calls)

    def __del__(self, closed: list[str] = CLOSED) -> None:
        closed += self.calls


class Service:
    def __init__(self, client: Client) -> None:
        self.client = client


def get(client: Client, path: str) -> int:
    return client.get(path)


CLIENT = Client()


def test_object_with_a_finalizer_is_not_copied() -> None:
    async def asks(run: Run) -> Any:
        mine, service = Client(), Service(CLIENT)
        await run.step(get, CLIENT, "/a")
        await run.step(lambda service: service.client.get("/b"), service)
        await run.step(CLIENT.get, "/c", retries=1)
        await run.step(get, mine, "/d")
        await run.step(mine.get, "/e")
        return [*CLOSED]

    assert World(Shape("asks", asks)).run() == ("succeeded", [])
    assert CLIENT.calls == ["/a", "/b", "/c"]


class Level:
    LOW: Level

    def __init__(self, name: str) -> None:
        self.name = name


class Unset: ...


class Settings:
    level = Level("middle")


HIGH, UNSET, FREE = Level("high"), Unset(), deque(["room 1", "room 2"])
Level.LOW = Level("low")


def same(*given: object, level: object = UNSET) -> list[bool]:
    return [given[0] is HIGH, given[1] is Level.LOW, given[2][0] is UNSET, level is UNSET]  # type: ignore[index]


def test_object_that_outlives_the_run_is_passed_by_reference() -> None:
    async def gives(run: Run) -> Any:
        level = HIGH
        return [
            await run.step(same, level, Level.LOW, [UNSET], level=UNSET),
            *await asyncio.gather(run.step(same, level, Level.LOW, [UNSET])),
            await run.step(lambda: same(level, Level.LOW, [UNSET])),
            await run.step(lambda given: given is Settings.level, Settings.level),
            await run.step(deque.popleft, FREE),
            await run.step(FREE.popleft),
        ]

    FREE.extend(["room 1", "room 2"][len(FREE) :])
    assert World(Shape("gives", gives)).run() == ("succeeded", [*[[True] * 4] * 3, True, "room 1", "room 2"])


RNG = random.Random(1)


def test_each_step_gets_distinct_random_numbers() -> None:
    async def draws(run: Run) -> Any:
        rng = run.random()
        codes = [await run.step(random.Random.random, rng), await run.step(rng.random)]
        codes += [await run.step(lambda: rng.random()), rng.random()]
        return [len({*codes}), await run.step(random.Random.random, RNG)]

    RNG.seed(1)
    expected = random.Random(1)
    for _ in range(2):
        assert World(Shape("draws", draws)).run() == ("succeeded", [4, expected.random()])


class Application:
    """Its method is the workflow: it is there for all runs."""

    def __init__(self) -> None:
        self.cart = Cart()

    async def buy(self, run: Run) -> int:
        await run.step(self.cart.reserve, "pen")
        await asyncio.gather(run.step(self.cart.reserve, "cup"))
        return await run.step(self.count)

    def count(self) -> int:
        return len(self.cart.items)


def test_self_of_a_workflow_defined_as_a_method_is_passed_to_steps_by_reference() -> None:
    assert World(Shape("buy", Application().buy)).run() == ("succeeded", 2)


def test_step_rejects_an_iterator_that_the_workflow_still_holds_in_a_nested_container() -> None:
    async def reads(run: Run) -> Any:
        held = {"rows": [iter([1, 2])]}
        with pytest.raises(ConfigError, match="pass a list to the step"):
            await asyncio.gather(run.step(next, held["rows"][0]))
        return await asyncio.gather(run.step(sum, iter([1, 2])), run.step(sum, iter([3])))

    assert World(Shape("reads", reads)).run() == ("succeeded", [3, 3])


async def test_passing_arguments_to_a_step_does_not_keep_other_workflow_variables_alive(mesh: Mesh) -> None:
    """A generator that the workflow drops ends at once, live as in a replay."""
    agent = Agent("drops")

    @agent.capability("unlock")
    async def unlock() -> None: ...

    async def pages(run: Run) -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            await run.call("unlock")

    @agent.workflow("drops")
    async def drops(run: Run) -> int:
        found: Any = pages(run)
        first: int = await anext(found)
        await run.step(size, [first])
        found = None
        for _ in range(2):
            await run.step(size, "abc")
            await run.sleep(0.5)
        return first

    async with working(mesh, agent):
        assert await (await mesh.start("drops")).result(10) == 1


async def test_step_with_retries_rejects_an_iterator(mesh: Mesh) -> None:
    agent, tries = Agent("sends"), list[list[int]]()

    def send(rows: Iterator[int]) -> int:
        tries.append([])
        for row in rows:
            tries[-1].append(row)
            if row == 3:
                raise OSError("once")
        return len(tries[-1])

    @agent.workflow("sends")
    async def sends(run: Run) -> int:
        return await run.step(send, (n for n in range(6)), retries=2)

    run = await mesh.start("sends")
    await run_until_idle(mesh, agent)
    with pytest.raises(RunFailed, match="pass a list"):
        await run.result(30)
    assert tries == []


@pytest.mark.full
@pytest.mark.parametrize("kind", [list, set, dict.fromkeys])
def test_many_steps_share_the_copy_of_a_long_string_list(kind: Any) -> None:
    async def crawl(run: Run) -> None:
        job = {"urls": kind(map(str, range(4_000)))}
        await asyncio.gather(*(run.step(len, job) for _ in range(400)))

    execution = execute(crawl, [{"what": "start", "workflow": "crawl", "version": 1, "input": {}}])
    copies = [id(start.args[0]["urls"]) for start in execution.outbox.starts]
    execution.close()
    assert (len(copies), len({*copies[:200]}), len({*copies[300:]})) == (400, 200, 1)


class Pool:
    def __init__(self) -> None:
        self.idle: list[int] = []

    def give_back(self, connection: int) -> None:
        self.idle.append(connection)


def test_client_cached_in_another_module_is_passed_to_a_step_by_reference() -> None:
    async def uses(run: Run) -> list[int]:
        own = Pool()
        for pool in (get_client(Pool), own):
            await run.step(pool.give_back, 1)
        return own.idle

    get_client(Pool).idle.clear()
    assert World(Shape("uses", uses), ordered=True).run() == ("succeeded", [])
    assert get_client(Pool).idle == [1]
