"""Generated workflows that fail and are retried, and an agent that executes them.

A program is JSON. Every step has a label that is unique within its case, so the side effects of a run that never failed
can be read from the program. The module uses only the public API, and therefore also runs on earlier releases.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial

from streammesh import Agent, Run, TaskContext
from streammesh.errors import StepFailed

KINDS = ("task", "task", "task", "local", "local", "thread", "once", "library", "closure", "method")
STYLES = ("scalar", "dataclass", "list", "dict")


def generate(rng, depth=3):
    """Return a random program."""
    numbers = iter(range(10_000))

    def step(kinds=KINDS):
        return ["step", f"s{next(numbers)}", rng.choice(kinds), rng.choice(STYLES)]

    def block(depth):
        return ["sequence", *(node(depth) for _ in range(rng.randint(1, 3)))]

    def node(depth):
        shape = rng.choice(("step",) * 4 + ("ping", "sleep") + (COMPOUND if depth else ()))
        if shape == "step":
            return step()
        if shape in ("ping", "sleep"):
            return [shape]
        if shape in ("loop", "gather", "gather_all"):
            return [shape, rng.randint(2, 3), block(depth - 1)]
        if shape in ("except", "finally"):
            return [shape, block(depth - 1), step()]
        if shape == "fallback":
            return [shape, step(("task", "local")), step()]
        return [shape, f"c{next(numbers)}", block(depth - 1)]

    return ["sequence", step(), [rng.choice(("loop", "loop", "gather_all")), 3, block(depth - 1)], node(depth - 1)]


COMPOUND = ("loop", "gather", "gather_all", "except", "finally", "fallback", "child", "named_child")


@dataclass
class Expected:
    """The labels of a program's steps, by their role."""

    regular: list[str] = field(default_factory=list)
    cleanup: list[str] = field(default_factory=list)
    on_error: list[str] = field(default_factory=list)
    always_failing: list[str] = field(default_factory=list)
    pings: int = 0

    def add(self, node, item):
        match node:
            case ["step", name, *_]:
                self.regular.append(f"{item}/{name}")
            case ["ping"]:
                self.pings += 1
            case ["sequence", *nodes]:
                for inner in nodes:
                    self.add(inner, item)
            case ["loop" | "gather" | "gather_all", count, body]:
                for number in range(count):
                    self.add(body, f"{item}.{number}")
            case ["except" | "finally" as shape, body, handler]:
                self.add(body, item)
                (self.on_error if shape == "except" else self.cleanup).append(f"{item}/{handler[1]}")
            case ["fallback", primary, backup]:
                self.always_failing.append(f"{item}/{primary[1]}")
                self.add(backup, item)
            case ["child" | "named_child", _, body]:
                self.add(body, item)
        return self


@dataclass
class Order:
    label: str
    after: str | None


def argument(label, after, style):
    """Hide the label where the digest of a replay does not look. ``after`` is the previous step's result."""
    if style == "dataclass":
        return Order(label, after)
    if style == "list":
        return [*range(50), after, label]
    if style == "dict":
        return {**{str(number): number for number in range(50)}, "after": after, "label": label}
    return label


def label_of(value):
    if isinstance(value, Order):
        return value.label
    return value["label"] if isinstance(value, dict) else value[-1] if isinstance(value, list) else value


class World:
    """Records the effects of steps. A step fails while its label is in ``broken``."""

    def __init__(self):
        self.broken = set()
        self.effects = Counter()
        self.task_ids = defaultdict(set)
        self.wrong_results = []

    def act(self, value):
        label = label_of(value)
        if label in self.broken:
            raise ConnectionError(f"{label} is unavailable")
        self.effects[label] += 1
        return f"receipt for {label}"

    async def perform(self, value):
        return self.act(value)


def agent_for(world, lease=30):
    """Return an agent with the workflow ``program``."""
    agent = Agent("programs", slots=256, lease=lease)

    @agent.capability("work", retries=0)
    async def work(ctx: TaskContext, value) -> str:
        world.task_ids[label_of(value)].add(ctx.id)
        return world.act(value)

    @agent.capability("ping")
    async def ping(case: str) -> None:
        world.effects[f"{case}/ping"] += 1

    async def perform(value):
        return world.act(value)

    async def tick(case):
        world.act(f"{case}/tick")

    def perform_in_thread(value):
        return world.act(value)

    async def execute_step(run, label, kind, value):
        if kind == "task":
            return await run.call("work", value=value)
        if kind == "library":
            return await run.library_step("library", partial(perform, value), retry_key=label)
        if kind == "closure":
            return await run.step(lambda: perform(value))
        if kind == "method":
            return await run.step(world.perform, value)
        return await run.step(perform_in_thread if kind == "thread" else perform, value, at_most_once=kind == "once")

    async def execute(run, node, item, after=None):
        match node:
            case ["step", name, kind, style]:
                label = f"{item}/{name}"
                receipt = await execute_step(run, label, kind, argument(label, after, style))
                if receipt != f"receipt for {label}":
                    world.wrong_results.append((label, receipt))
                return receipt
            case ["ping"]:
                await run.call("ping", case=item.partition(".")[0])
            case ["tick"]:
                await run.step(tick, item.partition(".")[0])
            case ["sleep"]:
                await run.sleep(0.001)
            case ["sequence", *nodes]:
                for inner in nodes:
                    after = await execute(run, inner, item, after)
                return after
            case ["loop", count, body]:
                errors = []
                for number in range(count):
                    try:
                        await execute(run, body, f"{item}.{number}")
                    except (StepFailed, ExceptionGroup) as error:
                        errors.append(error)
                if errors:
                    raise ExceptionGroup("some items failed", errors)
            case ["gather" | "gather_all" as shape, count, body]:
                branches = (execute(run, body, f"{item}.{number}") for number in range(count))
                results = await asyncio.gather(*branches, return_exceptions=shape == "gather_all")
                if errors := [result for result in results if isinstance(result, Exception)]:
                    raise ExceptionGroup("some branches failed", errors)
            case ["except", body, handler]:
                try:
                    return await execute(run, body, item)
                except (StepFailed, ExceptionGroup):
                    await execute(run, handler, item)
                    raise
            case ["finally", body, handler]:
                try:
                    return await execute(run, body, item)
                finally:
                    await execute(run, handler, item)
            case ["fallback", primary, backup]:
                try:
                    return await execute(run, primary, item)
                except StepFailed:
                    return await execute(run, backup, item)
            case ["child", _, body]:
                return await run.child("program", node=body, item=item)
            case ["named_child", name, body]:
                return await run.child("program", id=f"{name}{item[item.find('.') :]}", node=body, item=item)
        return None

    @agent.workflow("program")
    async def program(run: Run, node: list, item: str):
        return await execute(run, node, item)

    return agent


def case_of(seed):
    """Return a case's program, its expected effects, and the labels that fail in each of two outages."""
    rng = random.Random(seed)
    while len((expected := Expected().add(program := generate(rng), f"case{seed}")).regular) > 40:
        pass
    first = set(rng.sample(expected.regular, min(len(expected.regular), rng.randint(1, 4))))
    second = {label for label in expected.regular if rng.random() < (0.4 if label in first else 0.1)}
    return program, expected, (first, second)
