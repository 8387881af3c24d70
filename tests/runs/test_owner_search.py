"""The search for an argument's owner takes most IDs on demand. Taking them all first gives the same answers."""

from __future__ import annotations

import random
import sys
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from streammesh import Run
from streammesh.runs.step_arguments.shared_objects import OwnerSearch
from tests.runs.world import execute

START = {"what": "start", "workflow": "w", "version": 1, "typed": True, "input": {}, "at": "2026-01-01T00:00:00.000Z"}
CODE = """
class Client:
    pass

def step():
    pass

def make_workflow(captured):
    async def workflow(run):
        held = make_own()
        named = first.part, second, captured
        ask(OwnerSearch(*place(run), step), EagerSearch(*place(run), step))
    return workflow
"""


@dataclass
class Record:
    part: Any


class EagerSearch(OwnerSearch):
    def _mark(self, values: Collection[Any]) -> None:
        self._lasting.update(map(id, values))


def make_object(rng: random.Random, made: list[Any], modules: list[ModuleType], depth: int = 0) -> Any:
    """Return a random object that may hold others, and add all new ones to ``made``."""
    if made and rng.random() < 0.1:
        return rng.choice(made)
    part = make_object(rng, made, modules, depth + 1) if depth < 3 and rng.random() < 0.7 else 0
    client = rng.choice(modules).Client()
    client.part = part
    holders = [part], {"part": part}, (part,), Record(part), SimpleNamespace(part=part), partial(len, part)
    made.append(rng.choice((*holders, client, client, lambda: part)))
    return made[-1]


@pytest.mark.parametrize("part", range(4))
def test_step_argument_ownership_is_the_same_whether_object_ids_are_collected_lazily_or_eagerly(
    monkeypatch: pytest.MonkeyPatch, part: int
) -> None:
    answers = [answer for seed in range(50) for answer in answers_for(random.Random(f"{part} {seed}"), monkeypatch)]
    assert [(question, lazy) for question, lazy, _ in answers] == [(question, eager) for question, _, eager in answers]
    assert len({(question, bool(eager)) for question, _, eager in answers}) == 8


def answers_for(rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, Any, Any]]:
    """Ask both searches the same questions, in a random order, from inside a generated workflow."""
    made, answers = list[Any](), list[tuple[str, Any, Any]]()
    modules = [ModuleType("shop_workflows"), ModuleType("shop_clients")]

    def ask(lazy: OwnerSearch, eager: OwnerSearch) -> None:
        assert eager._next
        for value in rng.sample(made, len(made)):
            question = rng.choice(("outlives", "outlives", "share", "name_of"))
            if type(value) in (list, dict) and rng.random() < 0.5:
                question, value = "container_outlives", id(value)
            answers.append((question, getattr(lazy, question)(value), getattr(eager, question)(value)))

    def place(run: Run) -> tuple[Any, Any]:
        return run._commands.lifecycle.root, run._commands.loop

    for module in modules:
        exec(compile(CODE, f"/{module.__name__}.py", "exec"), vars(module))  # noqa: S102
        monkeypatch.setitem(sys.modules, module.__name__, module)
    new = partial(make_object, rng, made, modules)
    for module in modules:
        vars(module).update(first=SimpleNamespace(part=new()), second=new(), unnamed=new())
        module.Client.default = new()
    vars(modules[0]).update(ask=ask, place=place, make_own=new, OwnerSearch=OwnerSearch, EagerSearch=EagerSearch)
    execution = execute(modules[0].make_workflow(new()), [START])
    assert execution.ending()[0] == "succeeded"
    execution.close()
    return answers
