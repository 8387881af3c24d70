"""A worker whose calls keep failing is replaced, but bad inputs and deliberate outcomes cost few loads or none."""

import os
import random
from collections.abc import AsyncIterator
from itertools import count

import pytest

from streammesh import Agent, Ballot, MeshError, Message, Reject, Retry, TaskContext
from streammesh.isolation.failure_streaks import FailureStreaks
from streammesh.testing import working
from tests.isolation.model_app import Text


class Model:
    broken = False

    def run(self, text):
        self.broken |= text == "break"
        if text == "reject":
            raise Reject("not this one")
        if self.broken or text == "bad":
            raise RuntimeError("device-side assert")
        return os.getpid()


async def load() -> AsyncIterator[Model]:
    yield Model()


def infer(ctx: TaskContext, text: str, model: Model) -> int:
    if text == "later" and ctx.attempt == 1:
        raise Retry(0)
    return model.run("reject" if text == "later" else text)


def embed(texts: list[Text], model: Model) -> list[int]:
    return [model.run(item.text) for item in texts]


def embed_each(texts: list[Text], model: Model) -> list[int | Exception]:
    try:
        return embed(texts, model)
    except Exception as error:
        return [error] * len(texts)


def ask(message: Message, model: Model) -> int:
    return model.run(message.payload["text"])


def vote(ballot: Ballot, model: Model) -> str:
    return "no such option"


def pid(model: Model) -> int:
    return os.getpid()


def make(**options):
    agent = Agent("gpu")
    agent.lifespan(load, isolation="process", at_once=1)
    for function in (infer, pid):
        agent.capability(function.__name__, isolation="process", **options)(function)
    for function in (embed, embed_each):
        agent.batch(function.__name__, size=4, wait=0, isolation="process")(function)
    agent.on("ask", isolation="process")(ask)
    agent.votes(isolation="process", retries=1)(vote)
    return agent


async def fails(mesh, kind, text):
    with pytest.raises(MeshError):
        await (mesh.request(kind, {"text": text}) if kind == "ask" else mesh.call(kind, text=text))


@pytest.mark.costly
async def test_three_failed_calls_replace_the_worker_even_if_other_outcomes_come_between(mesh, caplog):
    async with working(mesh, make()):
        for kind in ("infer", "embed", "embed_each", "ask"):
            first = await mesh.call("pid")
            for text in ("break", "reject", "good", "reject"):
                await fails(mesh, kind, text)
                assert await mesh.call("pid") == first
            await fails(mesh, kind, "good")
            assert await mesh.call("infer", text="good") != first
    assert "3 calls of embed in a row have failed, so lifespan load may be broken" in caplog.text


async def test_deliberate_outcomes_and_invalid_values_cost_no_load(mesh):
    async with working(mesh, make()):
        first = await mesh.call("pid")
        for _ in range(3):
            for kind, text in (("infer", "later"), ("infer", []), ("embed", "reject"), ("embed_each", "reject")):
                await fails(mesh, kind, text)
        assert await mesh.call("pid") == first


async def test_invalid_ballots_cost_no_load(mesh, caplog):
    async with working(mesh, make()):
        first = await mesh.call("pid")
        for _ in range(3):
            await mesh.vote("Which?", ["a", "b"], roles=["gpu"])
        assert await mesh.call("pid") == first


def replacements(outcomes):
    """Return the lengths of the streaks that replace the worker. True stands for a success."""
    streaks, found = FailureStreaks(), []
    for number, succeeds in zip(count(), outcomes):
        if succeeds:
            streaks.succeeded("worker")
        elif calls := streaks.failed("worker", [str(number)]):
            streaks.forget("worker")
            found.append(calls)
    return found


def test_the_threshold_doubles_up_to_a_bound_until_a_call_succeeds():
    doubling = [3, 6, 12, 24, 48, 96, 192, 384, 768, 768]
    assert replacements([False] * sum(doubling) + [True] + [False] * 3) == [*doubling, 3]


@pytest.mark.parametrize("share", [0.01, 0.1, 0.5, 0.8])
def test_bad_inputs_among_good_ones_cost_few_loads(share):
    chance = random.Random(1)
    assert len(replacements(chance.random() > share for _ in range(100_000))) <= 3


def test_a_streak_that_ended_in_a_success_raises_the_threshold_for_a_while():
    harmless = [False, False, True]
    assert replacements(harmless + [False] * 6) == [6]
    assert replacements(harmless + [True] * 700 + [False] * 3) == [3]


def test_only_a_call_with_a_new_task_extends_the_streak_of_its_own_worker():
    streaks = FailureStreaks()
    assert not any(streaks.failed("one", tasks) for tasks in (["a", "b"], ["a"], ["b", "a"], ["a", "c"], ["c"]))
    assert not streaks.failed("other", ["d"])
    assert streaks.failed("one", ["d"]) == 3
