"""Builds a random LangGraph graph from a seed.

Each node and router is a function of its input, and adds that input to `effects`. Two executions therefore have the
same effects only if each function is called equally often, with equal values of equal types.
"""

import asyncio
import itertools
import operator
import random
import zlib
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, TypedDict
from zoneinfo import ZoneInfo

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langchain_core.tools import tool
from langgraph.graph import END, START, StateGraph, add_messages
from langgraph.managed import RemainingSteps
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, Overwrite, RetryPolicy, Send, interrupt
from pydantic import BaseModel

from tests.integrations.both_ways import PER_RUN, effects


class Size(Enum):
    SMALL = "s"


@dataclass(frozen=True)
class Line:
    sku: str
    due: date


class Order(BaseModel):
    lines: dict[int, Line] = {}
    note: Any = None


LINE = Line("tea", date(2030, 1, 2))
VALUES = [
    *(None, True, 1, 1.0, 2**62, float("inf"), "é\x00", b"\xff", Decimal("1.10"), Size.SMALL, LINE),
    *(datetime(2030, 1, 2, 3, tzinfo=ZoneInfo("Europe/Oslo")), timedelta(days=-1, microseconds=1)),
    *((), (1, [2, (3,)]), {1, 2}, frozenset([3]), {"b": 1, "a": 2}, {1: "a", (2, 3): "b"}, {"$": "tuple", "value": []}),
    *(Order(), Order(lines={7: LINE}, note=(Size.SMALL, LINE))),
]


def mix(digest, number):
    """A reducer whose result depends on the order of all writes."""
    return (digest * 31 + number) % 1_000_003


class Input(TypedDict):
    digest: Annotated[int, mix]
    messages: Annotated[list, add_messages]


class Output(Input):
    """The output of a subgraph. Concurrent subgraphs could not both write a channel without a reducer."""

    log: Annotated[list, operator.add]
    values: Annotated[dict, operator.or_]


class DictState(Output):
    last: Any
    remaining: RemainingSteps


@dataclass
class DataclassState:
    digest: Annotated[int, mix]
    messages: Annotated[list, add_messages]
    log: Annotated[list, operator.add] = field(default_factory=list)
    values: Annotated[dict, operator.or_] = field(default_factory=dict)
    last: Any = None


class ModelState(BaseModel):
    digest: Annotated[int, mix]
    messages: Annotated[list, add_messages]
    log: Annotated[list, operator.add] = []
    values: Annotated[dict, operator.or_] = {}
    last: Any = None


def fields(state):
    return state if isinstance(state, dict) else vars(state)


def shown(value):
    """Return a value with its types, and without the random IDs of its messages."""
    return PER_RUN.sub("*", repr(value))


def effect(name, state):
    """Record a call, and return a number that depends on its whole input."""
    effects.append(line := f"{name} {shown(state)}")
    return zlib.crc32(line.encode())


def answer_to(question):
    return f"answer to {question}"


@tool
def look_up(page: int) -> str:
    """Return a page."""
    return str(effect("look_up", page))


def messages(number, name):
    forms = [AIMessage(name), [("user", name)], [name], [{"role": "assistant", "content": name}], [], []]
    return forms[number % len(forms)]


def update(name, number):
    return {
        "log": [name],
        "digest": number,
        "messages": messages(number // 7, name),
        "values": {number % 3: VALUES[number // 3 % len(VALUES)]},
    }


class Builder:
    """Builds a graph from nested blocks. Each block is a method that returns the names of its first and last node.

    ``alone`` says that no other node of this graph runs concurrently, so the block may make changes that would race.
    ``ask`` stands for `interrupt`.
    """

    def __init__(self, rng, ask, prefix=""):
        self.rng, self.ask, self.prefix = rng, ask, prefix
        schema = rng.choice([DictState, DataclassState, ModelState])
        self.graph = StateGraph(schema, **({"input_schema": Input, "output_schema": Output} if prefix else {}))
        self._numbers = itertools.count()

    def name(self, kind):
        return f"{self.prefix}{kind}{next(self._numbers)}"

    def function(self, body):
        """Return a sync or async function. The async ones finish in an order that differs from their start."""
        delay = self.rng.choice([None, 0, 0.002, 0.005])

        async def later(state):
            await asyncio.sleep(delay)
            return body(state)

        return (lambda state: body(state)) if delay is None else later

    def add(self, kind, body=lambda name, number, state: update(name, number), **options):
        name = self.name(kind)
        self.graph.add_node(name, self.function(lambda state: body(name, effect(name, state), state)), **options)
        return name

    def route(self, source, choose, *path_map):
        router = self.function(lambda state: choose(effect(f"after {source}", state), fields(state)))
        self.graph.add_conditional_edges(source, router, *path_map)

    def block(self, depth, alone):
        nested = [self.parallel, self.conditional, self.loop, self.command, self.send, self.subgraph, self.sequence]
        simple = [self.node, self.silent, self.flaky, self.question, self.calling]
        racy = (
            [self.tools, self.edit, self.overwrite, self.in_place, self.in_place, self.alias, self.sent_alias]
            if alone
            else []
        )
        return self.rng.choice(nested if depth > 0 and self.rng.random() < 0.75 else simple + racy)(depth - 1, alone)

    def sequence(self, depth, alone):
        first, second = self.block(depth, alone), self.block(depth, alone)
        self.graph.add_edge(first[1], second[0])
        return first[0], second[1]

    def node(self, *_):
        return (self.add("node"),) * 2

    def silent(self, *_):
        return (self.add("silent", lambda name, number, state: [None, {}, Command()][number % 3]),) * 2

    def flaky(self, *_):
        def fail_once(name, number, state):
            if (failure := f"{name} {number} fails") not in effects:
                effects.append(failure)
                raise ConnectionError(failure)
            return update(name, number)

        return (self.add("flaky", fail_once, retry_policy=RetryPolicy(initial_interval=0.001, jitter=False)),) * 2

    def question(self, *_):
        name, count = self.name("question"), self.rng.randint(1, 2)

        def ask(state):
            answers = [self.ask(f"{name} {fields(state)['digest']} {n}") for n in range(count)]
            return update(name, effect(name, (state, answers)))

        self.graph.add_node(name, self.function(ask))
        return name, name

    def calling(self, *_):
        """A node that calls a graph, which is then part of the node's step."""
        name = self.name("calling")
        inner = Builder(self.rng, answer_to, f"{name}_").compile(0)

        async def call(state):
            return await inner.ainvoke({"digest": effect(name, state), "messages": []})

        self.graph.add_node(name, call)
        return name, name

    def tools(self, *_):
        def model(name, number, state):
            calls = [{"name": "look_up", "args": {"page": n % 2}, "id": f"{number}-{n}"} for n in range(number % 3 + 1)]
            return {"messages": [AIMessage("", tool_calls=calls)]}

        first, last = self.add("model", model), self.name("tools")
        self.graph.add_node(last, ToolNode([look_up])).add_edge(first, last)
        return first, last

    def edit(self, *_):
        """Removes or replaces a message by the ID that it got in an earlier step."""

        def change(name, number, state):
            if earlier := fields(state)["messages"]:
                id = earlier[number // 2 % len(earlier)].id
                return {"messages": [RemoveMessage(id=id) if number % 2 else HumanMessage(name, id=id)]}
            return None

        return (self.add("edit", change),) * 2

    def overwrite(self, *_):
        return (self.add("overwrite", lambda name, number, _: {"digest": Overwrite(number), "last": (name, LINE)}),) * 2

    def in_place(self, *_):
        def change(name, number, state):
            state = fields(state)
            if number % 3 == 0:
                state["log"].append(name)
            elif number % 3 == 1:
                state["values"].setdefault("notes", []).append(VALUES[number // 3 % len(VALUES)])
            elif not self.prefix:
                # A subgraph's messages are also those of its parent, whose other nodes may be reading them.
                for message in state["messages"][-1:]:
                    message.content += "!"
            return {"digest": number} if number % 2 else None

        return (self.add("in_place", change),) * 2

    def alias(self, *_):
        """Puts one object in two places. A later node changes it through one of them."""

        def share(name, number, state):
            state = fields(state)
            if number % 3 == 0:
                state["log"].append(box := [name])
                return {"last": box}
            if number % 3 == 1 and (boxes := [item for item in state["log"] if isinstance(item, list)]):
                return {"last": boxes[number % len(boxes)]}
            return {"last": (box := [name]), "log": [box]}

        first = self.add("alias", share)
        last = self.add("change_alias", lambda name, number, state: fields(state)["last"].append({name: number}))
        self.graph.add_edge(first, last)
        return first, last

    def sent_alias(self, *_):
        """Concurrent workers change the objects that a router has taken from the state."""
        source = self.add("plan", lambda name, number, _: {"last": [{"task": n} for n in range(number % 3 + 1)]})
        worker = self.add("change_task", lambda name, number, task: task.update(done=number))
        self.route(source, lambda _, state: [Send(worker, task) for task in state["last"]])
        return source, self.join([worker], False)

    def branches(self, depth, alone):
        return zip(*(self.block(depth, alone) for _ in range(self.rng.randint(2, 3))), strict=True)

    def join(self, lasts, defer):
        join = self.add("deferred" if defer else "join", defer=defer)
        for last in lasts:
            self.graph.add_edge(last, join)
        return join

    def parallel(self, depth, alone):
        fork, (firsts, lasts) = self.add("parallel"), self.branches(depth, False)
        for first in firsts:
            self.graph.add_edge(fork, first)
        if self.rng.random() < 0.5:
            return fork, self.join([[*lasts]], False)
        # Without a barrier, the join runs once for each branch length. That would race with the blocks after it.
        return fork, self.join(lasts, alone or self.rng.random() < 0.5)

    def conditional(self, depth, alone):
        several = self.rng.random() < 0.5
        source, (firsts, lasts) = self.add("conditional"), self.branches(depth, alone and not several)
        if several:
            self.route(source, lambda number, _: [*firsts[number % len(firsts) :]])
        else:
            self.route(source, lambda number, _: number % len(firsts), dict(enumerate(firsts)))
        return source, self.join(lasts, several)

    def loop(self, depth, alone):
        (first, last), check, end = self.block(depth, alone), self.add("loop"), self.add("node")
        self.graph.add_edge(last, check)
        self.route(check, lambda _, state: first if state["log"].count(check) < 2 else end)
        return first, end

    def command(self, depth, alone):
        firsts, lasts = self.branches(depth, alone)

        def choose(name, number, state):
            command = Command(update=update(name, number), goto=firsts[number % len(firsts)])
            return [Command(update={"digest": 1}), command] if number % 5 == 0 else command

        return self.add("command", choose), self.join(lasts, False)

    def send(self, depth, _):
        """Some packets are equal, so only their position tells their steps apart."""
        worker = self.add_subgraph(depth) if self.rng.random() < 0.3 else self.add("worker")

        def packets(number):
            extra = {"value": VALUES[number % len(VALUES)]}
            return [Send(worker, {"digest": number + n % 2, "messages": [], **extra}) for n in range(number % 4 + 1)]

        if self.rng.random() < 0.5:
            source = self.add("command_send", lambda name, number, _: Command(goto=packets(number)))
        else:
            self.route(source := self.add("send"), lambda number, _: packets(number))
        return source, self.join([worker], False)

    def add_subgraph(self, depth, parent_node=None):
        name = self.name("subgraph")
        self.graph.add_node(name, Builder(self.rng, self.ask, f"{name}_").compile(depth, parent_node))
        return name

    def subgraph(self, depth, _):
        if self.rng.random() < 0.5:
            return (self.add_subgraph(depth),) * 2
        return self.add_subgraph(depth, last := self.add("node")), last

    def compile(self, depth, parent_node=None):
        first, last = (self.block if self.prefix else self.sequence)(depth, True)
        if self.rng.random() < 0.3:
            self.route(START, lambda *_: first)
        else:
            self.graph.add_edge(START, first)

        def leave(name, number, state):
            return Command(graph=Command.PARENT, goto=parent_node, update=update(name, number))

        self.graph.add_edge(last, self.add("parent", leave) if parent_node else END)
        return self.graph.compile()


def generate(seed, *, interrupts):
    """Return a compiled graph. Without ``interrupts``, nodes get their answers without a checkpointer."""
    return Builder(random.Random(seed), interrupt if interrupts else answer_to).compile(2)
