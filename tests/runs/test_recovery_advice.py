"""Following the printed advice, nothing is paid twice or delivered unpaid, unless the advice has named that step.

The workflows are generated, and each fails at each of its steps. ``--programs 500`` checks more of them.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import pytest

from streammesh import Agent, Mesh, Reject, Run, RunHandle, idempotency_key
from streammesh.errors import RunConflict
from streammesh.runs.retry.reopen import recovery_advice
from streammesh.text.commands import commands_for
from tests.support.eventually import eventually
from tests.support.seeds import FIRST_CASE
from tests.support.serving import Serve

pytestmark = pytest.mark.full

#: Fewer than a sentence of the advice lists.
MAX_STEPS = 7
FAULTS = ("rejected", "lost reply", "timeout", "refund fails")
#: A node is a dict with a ``kind``. A payment has a ``name``, and every other node has ``nodes``.
Node = dict[str, Any]


def pay(number: int, undo: str = "after") -> Node:
    return {"kind": "pay", "name": f"s{number}", "undo": undo, "local": number % 3 == 2}


def around(kind: str, number: int, *nodes: Node) -> Node:
    return {"kind": kind, "name": f"c{number}", "nodes": [*nodes]}


EVERY_KIND = [
    pay(0, ""),
    around("child", 10, around("child", 11, around("saga", 12, pay(1), pay(2, "first")))),
    around("saga", 13, pay(3, "uuid"), around("saga", 14, pay(4)), around("together", 15, pay(5), pay(6))),
    around("saga", 16, pay(7), pay(8)),
]


def program_of(seed: int) -> list[Node]:
    chance, numbers = random.Random(seed), count()
    left = MAX_STEPS

    def payment(in_saga: bool) -> Node:
        nonlocal left
        left -= 1
        undo = chance.choice(["after", "after", "first", "uuid"]) if in_saga else ""
        return {"kind": "pay", "name": f"s{next(numbers)}", "undo": undo, "local": chance.random() < 0.3}

    def nodes(depth: int, in_saga: bool, least: int = 1) -> list[Node]:
        found: list[Node] = []
        for _ in range(chance.randint(least, 3)):
            if left <= 0:
                break
            kind = chance.choice(["pay"] * (2 + 2 * depth) + ["saga"] * 3 + ["child", "together", "handled"])
            if kind == "pay" or depth == 3:
                found.append(payment(in_saga))
            else:
                inside = {"saga": True, "handled": True, "child": False}.get(kind, in_saga)
                found.append({"kind": kind, "name": f"c{next(numbers)}", "nodes": nodes(depth + 1, inside, 2)})
                if kind == "handled":
                    found[-1]["nodes"] = [node for node in found[-1]["nodes"] if node["kind"] == "pay"]
        return found

    return nodes(0, False, 2)


def payments(nodes: list[Node], *above: Node) -> Iterator[tuple[str, tuple[Node, ...]]]:
    """Yield the name of each payment, with the nodes around it."""
    for node in nodes:
        if node["kind"] == "pay":
            yield node["name"], above
        else:
            yield from payments(node["nodes"], *above, node)


@dataclass
class Case:
    """A ledger, and the fault that strikes the payment ``at`` until it is fixed."""

    nodes: list[Node]
    at: str
    fault: str
    fixed: bool = False
    hanging: bool = False
    paid: dict[str, str] = field(default_factory=dict)
    refunded: set[str] = field(default_factory=set)
    attempts: Counter[str] = field(default_factory=Counter)

    def balance(self, name: str) -> int:
        return sum(step == name and id not in self.refunded for id, step in self.paid.items())


def shop(cases: dict[str, Case]) -> Agent:
    agent, steps = Agent("shop", slots=200), {}

    def declare(name: str) -> None:
        async def charge(case: str, id: str | None) -> str:
            one, id = cases[case], id or idempotency_key()
            fault = one.fault if name == one.at and not one.fixed else ""
            one.attempts[name] += 1
            if fault in ("rejected", "refund fails"):
                raise Reject("declined")
            one.paid[id] = name
            if fault == "lost reply":
                raise ConnectionError("504")
            if fault == "timeout":
                one.hanging = True
                await asyncio.Event().wait()
            return id

        charge.__name__ = name
        steps[name] = charge
        agent.capability(name, retries=0)(charge)
        agent.workflow(f"c{name[1:]}")(flow)

    @agent.capability("refund", retries=0)
    async def refund(case: str, id: str) -> None:
        if cases[case].fault == "refund fails" and not cases[case].fixed:
            raise ConnectionError("the bank is down")
        cases[case].refunded.add(id)

    async def pay_for(run: Run, case: str, node: Node, saga: Any) -> None:
        id = {"uuid": lambda: str(run.uuid()), "first": lambda: f"{run.id}/{node['name']}"}.get(node["undo"], str)()
        if id:
            saga.undo("refund", case=case, id=id)
        is_timed = (cases[case].at, cases[case].fault) == (node["name"], "timeout")
        async with asyncio.timeout(3600 if is_timed else None):
            if node["local"]:
                id = await run.step(steps[node["name"]], case, id)
            else:
                id = await run.call(node["name"], case=case, id=id)
        if node["undo"] == "after":
            saga.undo("refund", case=case, id=id)

    async def perform(run: Run, case: str, nodes: list[Node], saga: Any) -> None:
        for node in nodes:
            match node["kind"]:
                case "pay":
                    await pay_for(run, case, node, saga)
                case "child":
                    await run.child(node["name"], case=case, nodes=node["nodes"])
                case "together":
                    async with asyncio.TaskGroup() as group:
                        for branch in node["nodes"]:
                            group.create_task(perform(run, case, [branch], saga))
                case "saga":
                    async with run.saga() as inner:
                        await perform(run, case, node["nodes"], inner)
                case "handled":
                    with suppress(LookupError):
                        async with run.saga() as inner:
                            await perform(run, case, node["nodes"], inner)
                            raise LookupError("out of stock")

    async def flow(run: Run, case: str, nodes: list[Any]) -> None:
        await perform(run, case, nodes, None)

    for number in range(24):
        declare(f"s{number}")
    agent.workflow("flow")(flow)
    return agent


async def ended(run: RunHandle[Any]) -> str:
    async def state() -> str:
        head = await run.head()
        return head.state if head.state.final or head.state == "stuck" else ""

    return await eventually(state, timeout=120, what=f"{run.id} has ended")


async def fire_timeout(mesh: Mesh, id: str) -> bool:
    """Fire the open timer of a run or its descendants, and return whether there was one."""
    for path, target in (await mesh.run(id).head()).open.items():
        kind, *about = target.split()
        if kind == "timer":
            return await mesh.run(id).skip(path) == "ok"
        if kind == "child" and await fire_timeout(mesh, about[0]):
            return True
    return False


async def follow_advice(mesh: Mesh, run: RunHandle[Any]) -> str:
    """Recover a run by the commands in the errors of its retries, and return those errors."""
    told = ""
    for _ in range(MAX_STEPS):
        try:
            await run.retry()
        except RunConflict as error:
            told += f"{error} "
            commands = [shlex.split(words) for words in re.findall(r"streammesh run ([^`]+)", str(error))]
            with commands_for(mesh.namespace):
                advised = (await recovery_advice(mesh.journal, run.id)).commands
            assert advised == [shlex.join(["streammesh", "run", *words]) for words in commands]
            assert {tuple(words[-2:]) for words in commands} == {("-N", mesh.namespace)}
            commands = [words[:-2] for words in commands]
            (_, id, _, path), *then = commands
            fork = await mesh.run(id).fork(path)
            assert await ended(fork) == "succeeded", told
            if not then:
                return told
            (_, parent, path, *_), retry = then
            assert (await mesh.run(parent).skip(path, await fork.result()), retry) == ("ok", ["retry", run.id])
        else:
            assert await ended(run) == "succeeded", told
            return told
    raise AssertionError(f"the advice leads nowhere: {told}")


def named(told: str, *sentences: str) -> set[str]:
    """Return the payments and children in the sentences that contain one of these phrases."""
    lists = re.findall(rf"(?:{'|'.join(sentences)})[^:]*: (.*?)\.(?: |$)", told)
    return set(re.findall(r"\b([sc]\d+)\.\d", " ".join(lists)))


async def check(mesh: Mesh, id: str, case: Case) -> str:
    """Fail and recover one run. Return the kind of the recovery."""
    run = await mesh.start("flow", id=id, case=id, nodes=case.nodes)
    if case.fault == "timeout":
        await eventually(lambda: case.hanging, timeout=120)
        await eventually(lambda: fire_timeout(mesh, id), timeout=120)
    assert await ended(run) == "failed"
    case.fixed = True
    told = await follow_advice(mesh, run)
    twice = named(told, "take effect again", "may have taken effect", "children start again")
    unpaid, again = named(told, r"same run\.uuid"), named(told, "of a compensated block", "were rejected")
    for name, above in payments(case.nodes):
        names, kinds = {name} | {node["name"] for node in above}, {node["kind"] for node in above}
        balance, expected = case.balance(name), 0 if "handled" in kinds else 1
        about = f"{id}: {name} has the balance {balance} in {case}. {told}"
        # Every payment of a block has a compensation, but a child has none.
        assert balance <= expected or names & twice or (names - {name}) & again, about
        assert balance >= expected or name in unpaid, about
        # A retry runs the failed and cancelled steps again, without naming them.
        assert case.attempts[name] == 1 or names & (twice | again) or not told or "run skip" in told, about
    if case.nodes[0]["kind"] == "pay" and case.at != case.nodes[0]["name"]:
        assert case.attempts[case.nodes[0]["name"]] == 1, f"{id}: a step before the saga ran again. {told}"
    return "skip" if "run skip" in told else "fork" if told else "retry"


@pytest.mark.costly
@pytest.mark.leaves_work
async def test_the_advice_names_every_step_that_it_pays_twice_or_leaves_unpaid(
    mesh: Mesh, serve: Serve, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "streammesh.agent")
    cases: dict[str, Case] = {}
    await serve(shop(cases))
    recoveries = Counter[str]()
    seeds = range(FIRST_CASE, FIRST_CASE + (request.config.getoption("--programs") or 2))
    for seed, nodes in [("", EVERY_KIND), *((seed, program_of(seed)) for seed in seeds)]:
        faults = {
            f"p{seed}-{name}-{number}": Case(nodes, name, fault)
            for name, _ in payments(nodes)
            for number, fault in enumerate(FAULTS)
        }
        cases |= faults
        recoveries.update(await asyncio.gather(*(check(mesh, id, case) for id, case in faults.items())))
    assert recoveries.keys() == {"retry", "fork", "skip"}
