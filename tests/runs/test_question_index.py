"""One recipient's questions cost what they return, and the index never shortens a list."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.runs import inbox
from tests.runs.test_question_cases import audit, work
from tests.support.seeds import SEED

pytestmark = [pytest.mark.leaves_work, pytest.mark.parametrize("mesh", [1, 4], indirect=True)]

TEAMS = ("legal", "sales", "", "a b*~\u200d")
agent = Agent("desk", gossip=False)


@agent.workflow("approve")
async def approve(run: Run, teams: list[str]) -> Any:
    return await asyncio.gather(*(run.ask("Approve?", to=team) for team in teams))


def indexes(mesh: Mesh) -> list[str]:
    return [f"{mesh.keys.prefix(shard)}started:~question:to" for shard in range(mesh.keys.shards)]


async def runs_read(mesh: Mesh, to: str) -> int:
    """The number of questions that Redis hands to the client for one recipient."""
    pages = [await mesh.store.view("questions", mesh.keys.prefix(n), -1, 500, to) for n in range(mesh.keys.shards)]
    return sum(len(flat) // 2 for _, flat in pages)


async def assert_lists_are_complete(mesh: Mesh) -> None:
    everything = await mesh.inbox.questions(limit=1000)
    assert len(everything) == await mesh.inbox.count()
    for team in TEAMS:
        expected = [question for question in everything if question.to == team]
        assert await mesh.inbox.questions(team, 1000) == expected
        assert await mesh.inbox.questions(team, 2) == expected[:2]
        assert await mesh.inbox.count(team) == len(expected)


async def test_only_the_recipients_questions_are_read_and_no_key_is_left(mesh: Mesh, monkeypatch: Any) -> None:
    monkeypatch.setattr(inbox, "PAGE_QUESTIONS", 3)
    for n in range(6):
        await mesh.start("approve", teams=["sales"] * 5 + ["legal"], id=f"secret-{n}", headers={"tenant": str(n)})
    await work(mesh, agent)
    assert await runs_read(mesh, "legal") == 6
    await assert_lists_are_complete(mesh)
    assert "secret" not in str([await mesh.store.command("ZRANGE", key, 0, -1) for key in indexes(mesh)])

    await mesh.erase(header={"tenant": "0"})
    await mesh.run("secret-1").terminate()
    await mesh.run("secret-2").cancel()
    assert await runs_read(mesh, "legal") == 3
    for question in await mesh.inbox.questions():
        await mesh.inbox.answer(question, "yes")
    assert [await mesh.store.command("EXISTS", key) for key in indexes(mesh)] == [0] * mesh.keys.shards


async def test_lists_are_complete_if_questions_open_and_close_without_the_index(mesh: Mesh, monkeypatch: Any) -> None:
    monkeypatch.setattr(inbox, "PAGE_QUESTIONS", 3)
    chance = random.Random(SEED)
    for _ in range(8):
        before = [await mesh.store.command("ZRANGE", key, 0, -1) for key in indexes(mesh)]
        # As many close as open, so that counting alone cannot notice.
        count, questions = chance.randint(1, 3), await mesh.inbox.questions()
        for question in chance.sample(questions, count) if len(questions) > 4 else ():
            await mesh.inbox.answer(question, "yes")
        await mesh.start("approve", teams=chance.choices(TEAMS, k=count))
        await work(mesh, agent)
        if chance.random() < 0.6:
            # Release 0.7 would have left the index as it was.
            for key, entries in zip(indexes(mesh), before, strict=True):
                await mesh.store.commands([("DEL", key), *(("ZADD", key, 0, entry) for entry in entries)])
        await assert_lists_are_complete(mesh)
    # The first audit may only complete the index, and the second drop its stale entries.
    for _ in range(3):
        await audit(mesh)
        await assert_lists_are_complete(mesh)
    assert [await runs_read(mesh, team) for team in TEAMS] == [await mesh.inbox.count(team) for team in TEAMS]


@pytest.mark.parametrize("to", [None, "sales"])
async def test_answers_between_pages_hide_no_question_of_the_same_millisecond(
    mesh: Mesh, monkeypatch: Any, to: str | None
) -> None:
    for _ in range(3):
        await mesh.start("approve", teams=["sales"] * 7)
    await work(mesh, agent)
    everything, view = {question.id for question in await mesh.inbox.questions()}, mesh.store.view
    answered: set[str] = set()

    async def answering(*arguments: Any) -> Any:
        page = await view(*arguments)
        for member in page[1][:4:2]:
            answered.add(id := member.replace(" ", "/"))
            await mesh.inbox.answer(id, "yes")
        return page

    monkeypatch.setattr(inbox, "PAGE_QUESTIONS", 3)
    monkeypatch.setattr(type(mesh.store), "view", staticmethod(answering))
    assert sorted(question.id for question in await mesh.inbox.questions(to)) == sorted(everything - answered)
    assert answered


async def test_record_of_a_run_is_read_once_for_all_pages_of_its_questions(mesh: Mesh, monkeypatch: Any) -> None:
    await mesh.start("approve", teams=["sales"] * 12, id="many", headers={"tenant": "acme"})
    await work(mesh, agent)
    read, heads_of = [], inbox.heads_of

    async def counted(store: Any, keys: Any, ids: Any) -> Any:
        read.extend(heads := await heads_of(store, keys, ids))
        return heads

    monkeypatch.setattr(inbox, "PAGE_QUESTIONS", 3)
    monkeypatch.setattr(inbox, "heads_of", counted)
    assert [question.headers for question in await mesh.inbox.questions()] == [{"tenant": "acme"}] * 12
    assert await mesh.inbox.count(header={"tenant": "acme"}) == 12
    assert read == ["many", "many"]
