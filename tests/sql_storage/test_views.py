"""The three views count each run, answer and model request once, whatever has happened to the run."""

import random
import tracemalloc
from collections import Counter
from dataclasses import dataclass

import pytest

from streammesh import Agent, Ballot, Run, TokenUsage
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.testing import run_until_idle
from tests.runs import test_archive_after_restore as restores
from tests.runs.test_token_usage import FORMS
from tests.sql_storage.conftest import on_both, on_postgres
from tests.support.archived_runs import LARGE
from tests.support.billed_models import billing_agent, retry_until_done
from tests.support.driven_archive import make_agent, waiting
from tests.support.seeds import seeds

pytestmark = pytest.mark.full


@on_both
async def test_each_ending_and_generation_has_one_row(mesh, archive, sql):
    agent = make_agent()
    await mesh.start("echo", value={"n": 1}, id="good", headers={"tenant": "acme"})
    await mesh.start("pay", id="bad")
    await mesh.start("pay", id="retried")
    await mesh.start("count", n=1, id="loop")
    await (await mesh.start("unserved", id="ended")).terminate()
    await run_until_idle(mesh, agent)
    await archive.write()
    await mesh.run("retried").retry()
    await run_until_idle(mesh, agent)
    await archive.write()
    columns = "run_id, workflow, state, generation, retries, headers, input, result"
    assert sql(f"SELECT {columns} FROM streammesh_runs WHERE parent_id IS NULL ORDER BY run_id, generation") == [
        ("bad", "pay", "failed", 0, 0, {}, {}, None),
        ("ended", "unserved", "cancelled", 0, 0, {}, {}, None),
        ("good", "echo", "succeeded", 0, 0, {"tenant": "acme"}, {"value": {"n": 1}}, {"n": 1}),
        ("loop", "count", "continued", 0, 0, {}, {"n": 1}, None),
        ("loop", "count", "succeeded", 1, 0, {}, {"n": 2}, 2),
        ("retried", "pay", "succeeded", 0, 1, {}, {}, "paid"),
    ]
    assert sql("SELECT parent_id, workflow FROM streammesh_runs WHERE parent_id IS NOT NULL") == [("loop", "echo")]
    assert sql("SELECT run_id FROM streammesh_runs WHERE error LIKE '%declined%'") == [("bad",)]


@on_both
@pytest.mark.parametrize("seed", seeds(3))
async def test_tokens_equal_the_bill_after_retries_and_a_fork(mesh, archive, sql, seed):
    choose, bill = random.Random(seed).choice, Counter()
    requests = [[choose(FORMS), 1, choose(["outage", "invalid"]), choose([0, 1, 2])] for _ in range(7)]
    requests[3][:2] = FORMS[seed % len(FORMS)], LARGE
    await mesh.start("chat", requests=requests, id="first")
    await run_until_idle(mesh, agent := billing_agent(bill))
    await archive.write()
    await retry_until_done(mesh, agent, "first")
    steps = (await RunHistory(mesh.store, mesh.keys).read("first")).steps
    await mesh.run("first").fork(choose([step.path for step in steps if step.path]), id="second")
    await retry_until_done(mesh, agent, "second")
    await archive.write()
    (total,) = sql("SELECT sum(requests), sum(input_tokens), sum(output_tokens) FROM streammesh_tokens")
    assert TokenUsage(*total) == TokenUsage(**bill)


def desk(failures):
    agent = Agent("desk")

    def pay():
        if failures:
            raise ValueError(failures.pop())

    @agent.workflow("approve")
    async def approve(run: Run, timeout: float | None = None) -> str:
        try:
            answer = await run.ask("Pay?\nThe details.", options=["yes", "no"], to="finance", timeout=timeout)
        except TimeoutError:
            answer = "no"
        await run.step(pay)
        return answer

    @agent.workflow("review")
    async def review(run: Run) -> str:
        roles = ["for", "against", "neutral", "broken"]
        return (
            await run.vote("Sign?", ["yes", "no"], roles=dict.fromkeys(roles, 1) | {"for": 5}, hear_all=True)
        ).outcome

    for name, choice in {"for": "yes", "against": {"choice": "no", "reason": "too dear"}, "neutral": None}.items():
        (role := Agent(name)).votes()(lambda ballot, choice=choice: choice)
        agent.include(role)

    @(broken := Agent("broken")).votes(retries=0)
    async def fail(ballot: Ballot) -> str:
        raise ValueError("no model")

    agent.include(broken)
    return agent


@on_both
async def test_an_answer_has_one_row_although_retries_and_forks_repeat_it(mesh, archive, sql):
    agent = desk(["once", "twice"])
    run = await mesh.start("approve", id="paid")
    await run_until_idle(mesh, agent)
    await mesh.inbox.answer("paid", "yes", by="user-17", note="has the receipt")
    await retry_until_done(mesh, agent, "paid")
    await run.fork("pay.0", id="fork")
    await run_until_idle(mesh, agent)
    await archive.write()
    assert sql("SELECT run_id, retries FROM streammesh_runs ORDER BY 1") == [("fork", 0), ("paid", 2)]
    columns = "run_id, kind, question, asked_to, outcome, answer, answered_by, note, asked_at <= answered_at"
    assert sql(f"SELECT {columns} FROM streammesh_answers") == [
        ("paid", "question", "Pay?", "finance", "answered", "yes", "user-17", "has the receipt", True)
    ]


@on_both
async def test_a_question_without_an_answer_has_its_outcome(mesh, archive, sql):
    agent = desk([])
    for id in ("declined", "terminated"):
        await mesh.start("approve", id=id)
    await mesh.start("approve", timeout=0.01, id="late")
    await run_until_idle(mesh, agent)
    await mesh.inbox.decline("declined", by="user-23")
    await mesh.run("terminated").terminate()
    await run_until_idle(mesh, agent)
    await archive.write()
    assert sql("SELECT run_id, outcome, answer, answered_by FROM streammesh_answers ORDER BY 1") == [
        ("declined", "declined", None, "user-23"),
        ("late", "timed_out", None, None),
        ("terminated", "unanswered", None, None),
    ]


@on_both
async def test_an_answer_that_did_not_count_or_that_no_person_gave_is_not_answered(mesh, archive, sql):
    @dataclass
    class Refund:
        euros: int

        def __post_init__(self):
            if self.euros > 1000:
                raise ValueError("above the limit")

    @(agent := desk([])).workflow("refund")
    async def refund(run: Run) -> int:
        return (await run.ask("How much?", schema=Refund)).euros

    await mesh.start("refund", id="refund")
    skipped = await mesh.start("approve", id="skipped")
    for euros, by in ((9000, "user-17"), (500, "user-23")):
        await run_until_idle(mesh, agent)
        await mesh.inbox.answer("refund", {"euros": euros}, by=by)
    await skipped.skip("ask.0", "yes")
    await run_until_idle(mesh, agent)
    await archive.write()
    assert sql("SELECT outcome, answer, note LIKE '%above the limit%' FROM streammesh_answers ORDER BY 1") == [
        ("answered", {"euros": 500}, None),
        ("rejected", {"euros": 9000}, True),
        ("skipped", "yes", None),
    ]


@on_postgres
async def test_a_question_is_asked_when_it_reaches_the_inbox(mesh, archive, sql):
    await mesh.start("approve", id="late")
    await run_until_idle(mesh, agent := desk([]))
    since = (await mesh.inbox.question("late")).since
    await mesh.inbox.answer("late", "yes")
    await run_until_idle(mesh, agent)
    await archive.write()
    assert sql("SELECT asked_at FROM streammesh_answers") == [(since,)]


@on_both
async def test_a_ballot_that_a_retry_keeps_has_one_row(mesh, archive, sql):
    outages = ["first", "second"]

    @(flaky := Agent("flaky")).votes(retries=0)
    async def decide(ballot: Ballot) -> str:
        if outages:
            raise ConnectionError(outages.pop())
        return "yes"

    @(agent := desk([])).workflow("sign")
    async def sign(run: Run) -> str:
        return (await run.vote("Sign?", ["yes", "no"], roles=["for", "against", "flaky"])).require()

    agent.include(flaky)
    await mesh.start("sign", id="deal")
    await run_until_idle(mesh, agent)
    await retry_until_done(mesh, agent, "deal")
    await archive.write()
    votes = "SELECT asked_at, outcome AS decision FROM streammesh_answers WHERE kind = 'vote'"
    ballots = f"streammesh_answers JOIN ({votes}) votes USING (asked_at) WHERE kind = 'ballot'"
    assert sql(f"SELECT answered_by, outcome, decision FROM {ballots} ORDER BY 1, 2") == [
        ("against", "answered", "decided"),
        ("flaky", "answered", "decided"),
        *[("flaky", "invalid", "no_quorum")] * 2,
        ("for", "answered", "decided"),
    ]


@on_postgres
async def test_the_largest_version_and_a_long_name_fit_their_columns(mesh, archive, sql):
    @(agent := Agent("desk")).workflow("dated", version=2**53 - 1)
    async def dated(run: Run) -> str:
        return await run.ask("Pay?")

    name = "".join(chr(0x4E00 + n * 17) for n in range(1024))
    await mesh.start(dated.with_options(id="dated"))
    await run_until_idle(mesh, agent)
    await mesh.inbox.answer("dated", "yes", by=name)
    await run_until_idle(mesh, agent)
    await archive.write()
    assert sql("SELECT version, answered_by FROM streammesh_runs, streammesh_answers") == [(2**53 - 1, name)]


@on_both
async def test_a_vote_has_a_row_and_so_has_each_role(mesh, archive, sql):
    await mesh.start("review", id="deal")
    await run_until_idle(mesh, desk([]))
    await archive.write()
    rows = sql("SELECT kind, answered_by, outcome, answer, question, note FROM streammesh_answers ORDER BY 1, 2")
    assert [row[:5] for row in rows] == [
        ("ballot", "against", "answered", "no", "Sign?"),
        ("ballot", "broken", "invalid", None, "Sign?"),
        ("ballot", "for", "answered", "yes", "Sign?"),
        ("ballot", "neutral", "abstained", None, "Sign?"),
        ("vote", None, "decided", "yes", "Sign?"),
    ]
    assert (rows[0][5], "no model" in rows[1][5]) == ("too dear", True)


@pytest.mark.parametrize("storage_url", ["sqlite", "postgres", "asyncpg"], indirect=True)
async def test_any_text_is_archived_exactly_and_stays_text_in_the_views(mesh, archive, sql):
    texts = ["a\0b", "\\u0000", "\\\0", "'); DROP TABLE streammesh_objects; --", ":id %s %(id)s ?", "é😀\u2028\n"]
    for n, text in enumerate(texts):
        await mesh.start("echo", value={text: text}, id=f"run-{n}", headers={"note": text.replace("\0", "")})
    await run_until_idle(mesh, make_agent())
    assert len(await archive.write()) == len(texts)
    shown = [text.replace("\0", "\ufffd") for text in texts]
    assert sql("SELECT result FROM streammesh_runs ORDER BY run_id") == [({text: text},) for text in shown]
    for n, text in enumerate(texts):
        await mesh.store.command("DEL", mesh.keys.run(f"run-{n}"))
        assert await archive.mesh.run(f"run-{n}").result(30) == {text: text}
        found = await archive.mesh.runs(header={"note": text.replace("\0", "")}, include_archive=True)
        assert [run.id for run in found] == [f"run-{n}"]


@pytest.mark.costly
@on_postgres
async def test_the_archiver_does_not_hold_a_large_value(mesh, archive, sql):
    text = "word " * 4_000_000
    await mesh.start("echo", value=text, id="large")
    await run_until_idle(mesh, make_agent())
    tracemalloc.start()
    try:
        await archive.archiver.archive(mesh.keys.shard_of("large"))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (await waiting(mesh), peak < len(text) / 3) == (0, True)
    assert sql("SELECT state, input, result FROM streammesh_runs") == [("succeeded", None, None)]
    await mesh.store.command("DEL", mesh.keys.run("large"))
    assert await archive.mesh.run("large").result(30) == text


@on_both
@pytest.mark.leaves_work
async def test_the_views_show_the_latest_ending_and_a_delete_removes_all(mesh, archive, sql):
    restore = await restores.start_and_back_up(mesh, "itself")
    for truck in ("first", "second"):
        await restore()
        await restores.end_with(mesh, truck)
        await archive.write()
        assert sql("SELECT result FROM streammesh_runs") == [(truck,)]
    assert await restores.outcomes(archive) == ["first", "second"]
    sql("DELETE FROM streammesh_runs WHERE run_id = 'order-1'")
    assert await restores.outcomes(archive) == []
    tables = "streammesh_storage." * archive.storage.backend.schema.postgres
    assert sql(f"SELECT count(*) FROM {tables}streammesh_header_rows") == [(0,)]
    assert sql(f"SELECT count(*) FROM {tables}streammesh_chunks") == [(1,)]  # the marker
