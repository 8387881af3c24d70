"""Generates random workflow programs: nested tuples of asyncio and Run operations."""

from __future__ import annotations

import asyncio
import random
from typing import Any

__all__ = ["Maker", "Node"]

Node = tuple[Any, ...]


class Maker:
    """Makes the program of a number."""

    def __init__(self, number: int) -> None:
        self.chance = random.Random(f"program/{number}")
        self.labels = 0
        self.left = self.chance.randint(3, 14)

    def label(self) -> int:
        self.labels += 1
        return self.labels

    def node(self, depth: int = 0) -> Node:
        self.left -= 1
        leaf = depth > 3 or self.left < 1
        return getattr(self, f"_{self.chance.choice(LEAVES if leaf else EVERY)}")(depth)

    def nodes(self, depth: int, most: int = 3) -> tuple[Node, ...]:
        return tuple(self.node(depth + 1) for _ in range(self.chance.randint(1, most)))

    def seconds(self) -> float:
        return self.chance.choice((0, 0.01, 1, 2, 3, 10, 60))

    def _call(self, depth: int) -> Node:
        return "call", self.chance.choice(("echo", "echo", "echo", "refuse", "lose")), self.label()

    def _step(self, depth: int) -> Node:
        return "step", self.label()

    def _sleep(self, depth: int) -> Node:
        return "sleep", self.seconds()

    def _signal(self, depth: int) -> Node:
        return "signal", self.chance.choice("ab"), self.seconds()

    def _child(self, depth: int) -> Node:
        return "child", self.label()

    def _now(self, depth: int) -> Node:
        return ("now",)

    def _chance(self, depth: int) -> Node:
        return ("chance",)

    def _set(self, depth: int) -> Node:
        return "set", self.chance.choice("xy")

    def _put(self, depth: int) -> Node:
        return "put", self.label()

    def _later(self, depth: int) -> Node:
        return "later", self.chance.choice(("soon", "later", "done", "task")), self.seconds(), self.label()

    def _fail(self, depth: int) -> Node:
        return "fail", self.chance.choice(("ValueError", "KeyError", "CancelledError"))

    def _patched(self, depth: int) -> Node:
        return "patched", self.chance.choice("pq")

    def _await(self, depth: int) -> Node:
        return "await", self.chance.choice("xy"), self.seconds()

    def _get(self, depth: int) -> Node:
        return "get", self.seconds()

    def _several(self, depth: int) -> Node:
        return "several", self.nodes(depth, 4)

    def _gather(self, depth: int) -> Node:
        return "gather", self.chance.random() < 0.5, self.nodes(depth, 4)

    def _wait(self, depth: int) -> Node:
        when = self.chance.choice((asyncio.FIRST_COMPLETED, asyncio.ALL_COMPLETED, asyncio.FIRST_EXCEPTION))
        return "wait", when, self.chance.choice((None, 0, 1, 5)), self.nodes(depth, 5)

    def _completed(self, depth: int) -> Node:
        return "completed", self.nodes(depth, 4)

    def _group(self, depth: int) -> Node:
        return "group", self.nodes(depth, 4)

    def _timeout(self, depth: int) -> Node:
        return "timeout", self.seconds(), self.node(depth + 1)

    def _wait_for(self, depth: int) -> Node:
        return "wait_for", self.chance.choice((None, 0, 0.01, 1, 5)), self.node(depth + 1)

    def _shield(self, depth: int) -> Node:
        return "shield", self.seconds(), self.node(depth + 1)

    def _locked(self, depth: int) -> Node:
        return "locked", self.chance.choice(("lock", "semaphore")), self.node(depth + 1)

    def _finally(self, depth: int) -> Node:
        return "finally", self.node(depth + 1), self.node(depth + 2)

    def _generator(self, depth: int) -> Node:
        return "generator", self.chance.randint(0, 3), self.nodes(depth), self.node(depth + 2)

    def _cancel(self, depth: int) -> Node:
        return "cancel", self.seconds(), self.node(depth + 1)

    def _background(self, depth: int) -> Node:
        return "background", self.node(depth + 1)

    def _attempt(self, depth: int) -> Node:
        return "attempt", self.node(depth + 1)


LEAVES = [
    "call",
    "call",
    "call",
    "step",
    "step",
    "sleep",
    "sleep",
    "signal",
    "child",
    "now",
    "chance",
    "set",
    "put",
    "later",
    "fail",
    "patched",
    "await",
    "get",
]
EVERY = [
    *LEAVES,
    *[
        "several",
        "several",
        "gather",
        "gather",
        "wait",
        "wait",
        "completed",
        "group",
        "timeout",
        "wait_for",
        "shield",
        "locked",
        "finally",
        "generator",
        "cancel",
    ],
    *["background", "attempt"],
]
