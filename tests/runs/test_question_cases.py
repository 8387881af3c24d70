"""A question shows its case, and leaves the inbox with it."""

from __future__ import annotations

import asyncio
import base64
from dataclasses import dataclass
from datetime import date
from itertools import product
from typing import Any

import pytest

from streammesh import Agent, Encrypted, Mesh, Run, sync
from streammesh.errors import InvalidPayload, QuestionClosed, QuestionNotFound, RunFailed
from streammesh.inspection.metrics.prometheus_text import _questions
from streammesh.runs import inbox
from streammesh.runs.lost_waits import LostWaits
from streammesh.testing import run_until_idle
from tests.runs.claims_app import agent

pytestmark = [pytest.mark.leaves_work, pytest.mark.parametrize("mesh", [1, 4], indirect=True)]


@dataclass
class Claim:
    filed: date
    iban: Encrypted[str]


async def work(mesh: Mesh, worker: Agent = agent) -> None:
    await run_until_idle(mesh, worker, timers=False, timeout=60)


async def audit(mesh: Mesh) -> None:
    """Check every run once."""
    for shard in range(mesh.keys.shards):
        sweep = f"{mesh.keys.prefix(shard)}sweep"
        await mesh.store.command("HDEL", sweep, "audit_cursor")
        while await mesh.store.command("HGET", sweep, "audit_cursor") != "0":
            assert await LostWaits(mesh.store, mesh.keys).repair(shard, [], 0) == []
            if not await mesh.store.command("EXISTS", f"{mesh.keys.prefix(shard)}workflows"):
                break


async def roots(mesh: Mesh) -> list[str]:
    """The cases in the inbox, on which the list, the count and the metric agree."""
    questions = await mesh.inbox.questions()
    metric, _ = await _questions(mesh.store, mesh.keys, 0)
    assert await mesh.inbox.count() == await mesh.inbox.count("") == metric.samples[0][2] == len(questions)
    return sorted(question.root for question in questions)


def asking(data: Any) -> Agent:
    desk = Agent("desk", gossip=False)

    @desk.workflow("claim")
    async def claim(run: Run) -> list[str]:
        return [await run.ask("Pay?", options=["pay"], data=data), await run.signal("go")]

    return desk


async def test_questions_of_children_and_roles_name_their_case(mesh: Mesh) -> None:
    chains = [links for depth in range(3) for links in product(("child", "role", "detached"), repeat=depth)]
    for n, links in enumerate(chains):
        await mesh.start("case", links=links, id=f"claim:{n}", headers={"tenant": f"t{n % 2}", "n": str(n)})
    await work(mesh)
    listed = await mesh.inbox.questions()
    for n in range(len(chains)):
        question = await mesh.inbox.question(f"claim:{n}")
        assert (question.root, question.headers) == (f"claim:{n}", {"tenant": f"t{n % 2}", "n": str(n)})
        assert question in listed
        assert question in {*await mesh.inbox.questions(header=question.headers)}
    odd = [question for question in listed if question.headers["tenant"] == "t1"]
    assert await mesh.inbox.questions(header={"tenant": "t1"}, limit=4) == odd[:4]
    assert await mesh.inbox.count(header={"tenant": "t1"}) == len(odd) == 6
    assert await mesh.inbox.count(header={"tenant": "t1", "n": "0"}) == 0
    assert await mesh.inbox.count("sales", header={"tenant": "t1"}) == 0
    with pytest.raises(InvalidPayload, match="expected a dict of strings"):
        await mesh.inbox.count(header="tenant=t1")

    def blocking() -> tuple[int, list[Any]]:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            return client.inbox.count(header={"tenant": "t1"}), client.inbox.questions(header={"tenant": "t1"})

    assert await asyncio.to_thread(blocking) == (6, odd)
    await mesh.inbox.answer(f"claim:{chains.index(('child', 'role'))}", "deny")
    await work(mesh)
    assert await mesh.run(f"claim:{chains.index(('child', 'role'))}").result(0) == "deny"


async def test_paging_misses_no_question_while_others_are_answered(mesh: Mesh, monkeypatch: Any) -> None:
    desk = Agent("desk", gossip=False)

    @desk.workflow("several")
    async def several(run: Run, count: int) -> None:
        await asyncio.gather(*(run.ask("Pay?") for _ in range(count)))

    for tenant, count in [("other", 2), ("other", 2), ("acme", 2), ("acme", 7)]:
        await mesh.start("several", count=count, headers={"tenant": tenant})
        await work(mesh, desk)
    with pytest.raises(QuestionNotFound, match="has 7 open questions"):
        await mesh.inbox.question((await mesh.inbox.questions())[-1].run)
    others, view = await mesh.inbox.questions(header={"tenant": "other"}), mesh.store.view

    async def answering(*arguments: Any) -> Any:
        page = await view(*arguments)
        while page[1] and others:
            await mesh.inbox.answer(others.pop(), "pay")
        return page

    monkeypatch.setattr(inbox, "PAGE_QUESTIONS", 3)
    monkeypatch.setattr(type(mesh.store), "view", staticmethod(answering))
    found = await mesh.inbox.questions(header={"tenant": "acme"})
    assert len({question.id for question in found}) == len(found) == 9
    assert await mesh.inbox.questions(header={"tenant": "acme"}, limit=5) == found[:5]


async def test_data_keeps_its_ciphertext_and_is_erased_with_the_run(mesh: Mesh, monkeypatch: Any) -> None:
    monkeypatch.setenv("STREAMMESH_ENCRYPTION_KEYS", base64.b64encode(b"k" * 32).decode())
    await mesh.start("claim", id="c", headers={"tenant": "acme"})
    await work(mesh, asking(Claim(date(2026, 5, 1), Encrypted.of("DE89 3704"))))
    data = (await mesh.inbox.question("c")).data
    assert (data["filed"], Encrypted[str](**data["iban"]).reveal()) == ("2026-05-01", "DE89 3704")
    assert "DE89 3704" not in str((await mesh.run("c").head()).fields)
    assert "2026-05-01" not in str([await mesh.run("c").history()])
    await mesh.erase(header={"tenant": "acme"})
    assert (await roots(mesh), await mesh.store.command("EXISTS", mesh.keys.run("c"))) == ([], 0)


async def test_only_a_new_question_checks_its_data(mesh: Mesh) -> None:
    run = await mesh.start("claim", id="c")
    await work(mesh, asking(0))
    assert (await mesh.inbox.question("c")).data == 0
    await mesh.inbox.answer("c", "pay")
    await work(mesh, asking(0))
    await run.signal("go", "done")
    for data, problem in [("x" * 16_383, "has 16385 bytes, but the limit is 16384"), (object(), "is not JSON")]:
        new = await mesh.start("claim")
        await work(mesh, asking(data))
        with pytest.raises(RunFailed, match=f"the data of the question {problem}"):
            await new.result(0)
    assert await run.result(0) == ["pay", "done"]


async def halt(mesh: Mesh, id: str, how: str) -> None:
    await mesh.run(id).pause()
    if how == "stuck":
        await mesh.store.command("HSET", mesh.keys.run(id), "state", "stuck", "error", "the code has changed")


async def below(mesh: Mesh, root: str) -> str:
    """The child or role of a case, on the way to its question."""
    id = (await mesh.inbox.question(root)).run
    while (parent := (await mesh.run(id).head()).fields["parent"]) != root:
        id = parent
    return id


async def test_an_ended_case_leaves_no_question(mesh: Mesh) -> None:
    chains = [["role"], ["child"], ["detached"], ["role", "child"], ["child", "role"]]
    cases = {f"c{n}": case for n, case in enumerate(product(chains, ("paused", "stuck"), ("cancel", "terminate")))}
    for id, (links, _, _) in cases.items():
        await mesh.start("case", links=links, id=id)
    await mesh.start("case", links=["role"], id="open")
    await mesh.start("case", links=["child", "abandoned"], id="spared")
    await work(mesh)
    questions = [await mesh.inbox.question(id) for id in cases]
    halted = {id: await below(mesh, id) for id in (*cases, "open", "spared")}
    for id, run in halted.items():
        await halt(mesh, run, cases[id][1] if id in cases else "paused")
    for id, (_, _, action) in cases.items():
        await getattr(mesh.run(id), action)()
    await mesh.run("spared").terminate()
    await work(mesh)
    await audit(mesh)
    assert {(await mesh.run(id).head()).state for id in cases} == {"cancelled"}
    assert await roots(mesh) == ["open", "spared"]
    for question in questions:
        with pytest.raises(QuestionClosed, match="no longer asks"):
            await mesh.inbox.answer(question, "pay")
        # The answer of a client that read the question before the case ended.
        with pytest.raises(QuestionClosed):
            await mesh.inbox._close(question, b'"pay"', ["ada", "code", ""])
    for id in cases:
        await mesh.run(halted[id]).resume()
    await work(mesh)
    assert {(await mesh.run(question.run).head()).state for question in questions} == {"cancelled"}
    assert await roots(mesh) == ["open", "spared"]


async def test_questions_leave_without_an_agent_and_stay_away_if_the_run_gets_stuck(mesh: Mesh) -> None:
    run = await mesh.start("case", links=["child", "role"])
    await work(mesh)
    child = mesh.run(await below(mesh, run.id))
    await run.terminate()
    assert await roots(mesh) == []
    changed = Agent("changed", gossip=False)

    @changed.workflow("case")
    async def case(run: Run, links: list[str]) -> None:
        await run.sleep(1)

    await work(mesh, changed)
    await audit(mesh)
    assert ((await child.head()).state, await roots(mesh)) == ("stuck", [])


async def test_a_later_question_below_a_paused_run_of_an_ended_case_is_not_listed(mesh: Mesh) -> None:
    run = await mesh.start("case", links=["child", "child", "signal"])
    await work(mesh)
    _, child, grandchild = sorted([head.id for head in await mesh.runs()], key=len)
    await mesh.run(child).pause()
    await run.terminate()
    await mesh.run(grandchild).signal("go")
    await work(mesh)
    assert ([*(await mesh.run(grandchild).head()).open], await roots(mesh)) == (["ask.0"], [])


async def test_a_run_that_survives_its_cancellation_can_still_ask(mesh: Mesh) -> None:
    chains = {"own": ["shield"], "role": ["shield", "role"], "cleanup": ["cleanup"]}
    runs = [await mesh.start("case", links=links, id=id) for id, links in chains.items()]
    await work(mesh)
    before = [await mesh.inbox.question(id) for id in ("own", "role")]
    for run in runs:
        await run.pause()
        await run.cancel()
    assert await roots(mesh) == []
    for run in runs:
        await run.resume()
    await work(mesh)
    # Answer links contain the time of the question, so that must stay too.
    assert [await mesh.inbox.question(id) for id in ("own", "role")] == before
    await mesh.run("cleanup").pause()
    await audit(mesh)
    assert await roots(mesh) == sorted(chains)
    for run in runs:
        await mesh.inbox.answer(run.id, "deny")
    await mesh.run("cleanup").resume()
    await work(mesh)
    assert [await run.result(0) for run in runs] == ["deny"] * 3
