"""The run page and `run show` have a row for each role of a vote or collection."""

from __future__ import annotations

import json
import re

import pytest

from streammesh import Agent, Ballot, Mesh, Message, Run, Veto
from streammesh.cli.output import Output
from streammesh.cli.views.run import show_run, step_json
from streammesh.client.storage_url import open_storage
from streammesh.errors import RunFailed
from streammesh.inspection.runs.run_explain import RunCause
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.testing import MeshClock, working
from tests.support.archived_runs import move_to_archive
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.packed_runs import form_of, sweep_after
from tests.web.browser import Browser

pytestmark = pytest.mark.sharded
QUESTION, REASON = "Sign <i>ACME</i>?", "Clause 7 <script>caps</script> liability."


def team(down: set[str] = frozenset()) -> list[Agent]:
    desk, legal, risk, boss = map(Agent, ("desk", "legal", "risk", "boss"))

    @legal.votes()
    async def reasons(ballot: Ballot):
        return {"choice": "sign", "reason": REASON, "api_key": "s3cret"}

    @risk.votes(retries=0)
    async def fails(ballot: Ballot):
        if "veto" in ballot.question:
            return Veto("reject")
        raise ConnectionError("HTTP 429")

    @boss.votes()
    async def person(run: Run, ballot: Ballot):
        return await run.ask(ballot.question, options=ballot.options)

    @legal.on("opinion")
    async def opinion(message: Message):
        return "Looks fine."

    @risk.on("opinion", retries=0)
    async def score(message: Message):
        if "risk" in down:
            ballots = message.mesh.keys.ballots(message.headers["vote"])
            await eventually(lambda: message.mesh.store.command("HEXISTS", ballots, "legal"))
            raise ConnectionError("HTTP 429")
        return 0

    @desk.workflow("review")
    async def review(run: Run, roles: list[str], question: str = QUESTION, rules: dict | None = None):
        return (await run.vote(question, ["sign", "reject"], roles=roles, **rules or {})).winner

    @desk.workflow("survey")
    async def survey(run: Run, rounds: int = 1):
        for _ in range(rounds):
            await run.collect("opinion", roles=["legal", "risk"], at_least=2)

    return [desk, legal, risk, boss]


async def first_step(mesh: Mesh, id: str = "deal") -> dict:
    steps = (await RunHistory(mesh.store, mesh.keys).read(id)).steps
    return step_json(next(step for step in steps if step.path)) if steps else {}


async def roles_of(mesh: Mesh) -> dict[str, dict]:
    return {row["role"]: row for row in (await first_step(mesh)).get("roles", ())}


async def waiting_for_the_boss(mesh: Mesh, roles=("legal", "risk", "boss")):
    run = await mesh.start("review", id="deal", roles=roles)

    async def is_asked():
        rows = await roles_of(mesh)
        boss = rows.pop("boss", {})
        if "run" in boss and all(row["state"] in ("succeeded", "failed") for row in rows.values()):
            return await mesh.store.command("HGET", mesh.keys.task(boss["task"]), "state") == "delayed" and boss["run"]
        return None

    seat = mesh.run(await eventually(is_asked))
    await reaches(seat, "parked")
    await reaches(run, "parked")
    return run, seat


async def expire(mesh: Mesh, *kinds: str) -> None:
    """Delete the vote's keys of these kinds, or its finished tasks, as the end of their retention does."""
    vote = (await first_step(mesh))["id"]
    keys = [getattr(mesh.keys, kind)(vote) for kind in kinds if kind != "task"]
    if "task" in kinds:
        keys += [mesh.keys.task(row["task"]) for row in (await roles_of(mesh)).values() if row["state"] != "waiting"]
    assert await mesh.store.command("DEL", *keys)


async def test_rows_show_an_open_vote_and_outlast_its_tasks_and_keys(mesh: Mesh, browser: Browser, tmp_path) -> None:
    clock = await MeshClock.take(mesh)
    async with working(mesh, *team()):
        run, seat = await waiting_for_the_boss(mesh)
        page, legal = await browser.get("/runs/deal"), (await roles_of(mesh))["legal"]
        for text in (f"{QUESTION} 1 of 3 answered", f"legal sign {REASON}", "HTTP 429 failed", "boss waiting"):
            assert text in page.words
        links = re.findall(r'href="([^"]+)">(?:legal|risk|boss)<', page.text)
        assert [(link.split("/")[1], (await browser.get(link)).status) for link in links] == [
            ("tasks", 200),
            ("tasks", 200),
            ("runs", 200),
        ]
        task = await browser.get(f"/tasks/{(await roles_of(mesh))['boss']['task']}")
        assert (f"Answered by {seat.id}" in task.words, "Due" in task.words) == (True, False)
        await expire(mesh, "task")
        await clock.jump(hours=3)
        await mesh.inbox.answer(seat.id, "sign")
        assert await run.result(30) == "sign"
    await expire(mesh, "task", "vote", "ballots", "vote_audit")

    step, rows = await first_step(mesh), await roles_of(mesh)
    assert (step["question"], "panel" in step["value"]) == (QUESTION, False)
    assert rows["legal"] == {name: value for name, value in legal.items() if name != "agent"}
    assert (rows["boss"]["choice"], rows["boss"]["run"]) == ("sign", seat.id)
    assert rows["legal"]["seconds"] < 10_800 <= rows["boss"]["seconds"]
    await sweep_after(mesh, hours=2)
    assert await form_of(mesh, "deal") != "plain"
    assert await first_step(mesh) == step
    mesh.store.external = open_storage(tmp_path.as_uri(), mesh.namespace)
    await move_to_archive(mesh, "deal")
    assert await first_step(mesh) == step


async def test_page_shows_text_as_text_and_hides_secrets(mesh: Mesh, browser: Browser) -> None:
    async with working(mesh, *team()):
        await (await mesh.start("review", id="deal", roles=["legal"])).result(30)
    await expire(mesh, "task", "vote", "ballots", "vote_audit")
    page = await browser.get("/runs/deal")
    assert f"{QUESTION} winner: sign succeeded" in page.words
    assert f'legal sign {REASON} {{"api_key": "(hidden)"}} succeeded' in page.words
    assert not any(text in page.text for text in ("<i>ACME", "<script>caps", "s3cret", ">legal</a>"))
    step = await browser.get(re.search(r'href="(/runs/deal\?step=\d+)"', page.text)[1])
    assert ("Clause 7" in step.text, "s3cret" in step.text) == (True, False)


async def test_run_show_prints_a_line_for_each_role(mesh: Mesh, capsys) -> None:
    async with working(mesh, *team()):
        run, seat = await waiting_for_the_boss(mesh)
        seen, now = await RunHistory(mesh.store, mesh.keys).read("deal"), await mesh.status.now_ms()
        await mesh.inbox.answer(seat.id, "sign")
        await run.result(30)
    out = Output(json=False, quiet=False, color=False, time=None)
    show_run(out, seen, RunCause("deal", "parked", "vote", ""), now, 10, {})
    text = capsys.readouterr().out
    assert f"{QUESTION} → 1 of 3 answered, since" in text
    assert re.search(rf"legal +succeeded +[\d.]+m?s .* sign: {REASON} .*\(task deal~", text)
    assert re.search(r"risk +failed .* ConnectionError: HTTP 429", text)
    assert re.search(rf"boss +waiting .* since .*\(run {seat.id}\)", text)


async def test_a_veto_a_silent_role_and_a_long_question(mesh: Mesh) -> None:
    question, rules = "veto " + "ü" * 1000, {"veto": True, "deadline": 600}
    clock = await MeshClock.take(mesh)
    async with working(mesh, *team()):
        run = await mesh.start("review", id="deal", roles=["legal", "risk", "gone"], question=question, rules=rules)

        async def has_two_ballots():
            return [row["state"] for row in (await roles_of(mesh)).values()] == ["succeeded", "succeeded", "queued"]

        await eventually(has_two_ballots)
        await clock.jump(seconds=601)
        await run.result(30)
    await expire(mesh, "task", "vote", "ballots", "vote_audit")
    rows = await roles_of(mesh)
    assert (rows["risk"]["choice"], rows["gone"]["state"]) == ("veto reject", "dropped")
    assert (await first_step(mesh))["question"] == question[:252] + "..."


async def test_a_failed_collection_is_failed_and_its_retry_keeps_the_earlier_answer(
    mesh: Mesh, browser: Browser
) -> None:
    down = {"risk"}
    async with working(mesh, *team(down)):
        run = await mesh.start("survey", id="deal", rounds=5)
        with pytest.raises(RunFailed):
            await run.result(30)
        before = await roles_of(mesh)
        assert ((await first_step(mesh))["state"], before["risk"]["state"]) == ("failed", "failed")
        down.clear()
        await run.retry()
        await run.result(30)
    after = await roles_of(mesh)
    assert (after["risk"]["state"], after["risk"]["value"], after["legal"]["value"]) == ("succeeded", 0, "Looks fine.")
    assert after["legal"] == before["legal"]
    number = re.search(r"unfold=(\d+)", (await browser.get("/runs/deal")).text)[1]
    assert (await browser.get(f"/runs/deal?unfold={number}")).words.count("legal Looks fine.") == 5


async def test_a_result_of_release_0_6_has_rows(mesh: Mesh) -> None:
    async with working(mesh, *team()):
        await (await mesh.start("review", id="deal", roles=["legal"])).result(30)
    journal = mesh.keys.journal("deal")
    for index, text in enumerate(await mesh.store.command("LRANGE", journal, 0, -1)):
        if '"panel"' in text:
            record = json.loads(text)
            del record["result"]["panel"], record["result"]["replies"]
            await mesh.store.command("LSET", journal, index, json.dumps(record, separators=(",", ":")))
    assert (await roles_of(mesh))["legal"]["choice"] == "sign"
    await expire(mesh, "task", "vote", "ballots", "vote_audit")
    assert await roles_of(mesh) == {
        "legal": {"role": "legal", "state": "succeeded", "choice": "option 1", "value": None}
    }
