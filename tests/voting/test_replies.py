"""A ballot may carry a reason, an invalid one is asked for again, and payloads arrive in their declared type."""

import copy
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

from streammesh import Agent, Ballot, Message, Run, Veto
from streammesh.errors import RemoteError, VoteError
from streammesh.testing import run_until_idle, working

OPTIONS = ["sign", "reject"]


@dataclass
class Verdict:
    choice: object
    reason: str


def voters(**replies):
    agents = [Agent(role) for role in replies]
    for agent in agents:
        agent.votes()(lambda _, reply=replies[agent.name]: reply)
    return agents


async def test_replies_has_each_counted_object_whole(mesh):
    long = "The clause “4 b” is unusual. " * 1000
    replies = {
        "legal": Verdict("sign", long),
        "risk": {"choice": "sign", "score": 0.5},
        "sales": "sign",
        "tax": Verdict(None, "not my field"),
        "safety": Verdict(Veto("reject"), "too late"),
        "plain-veto": Veto("reject"),
        "typo": Verdict("Sign.", "fine"),
        "verbose": Verdict("sign", "x" * 70_000),
    }
    async with working(mesh, *voters(**replies)):
        decision = await mesh.vote("Sign?", OPTIONS, roles=[*replies], veto=True, missing="ignore")
    assert decision.tally == {"sign": 3, "reject": None}
    assert decision.replies == {
        "legal": {"choice": "sign", "reason": long},
        "risk": {"choice": "sign", "score": 0.5},
        "tax": {"choice": None, "reason": "not my field"},
        "safety": {"choice": {"option": "reject"}, "reason": "too late"},
    }
    assert decision.invalid.keys() == {"typo", "verbose"}
    assert "the reply" in decision.invalid["verbose"]
    assert "replies" not in asdict(decision)
    with pytest.raises(VoteError, match="this copy"):
        _ = copy.deepcopy(decision).replies


async def test_a_vote_among_processes_has_replies_too(mesh):
    async with working(mesh, *voters(legal=Verdict("sign", "fine"))):
        assert [*(await mesh.vote("Sign?", OPTIONS)).replies.values()] == [{"choice": "sign", "reason": "fine"}]


async def test_a_step_gets_the_replies_of_a_decision(mesh):
    agent = Agent("desk")

    def reason_of(decision):
        return decision.replies["legal"]["reason"]

    @agent.workflow("review")
    async def review(run: Run) -> str:
        return await run.step(reason_of, await run.vote("Sign?", OPTIONS, roles=["legal"]))

    run = await mesh.start("review")
    await run_until_idle(mesh, agent, *voters(legal=Verdict("sign", "fine")), replay_every_step=True)
    assert await run.result(0) == "fine"


def hesitate(ballot: Ballot):
    """Give the next of the payload's replies. A file counts the calls, which may be in worker processes."""
    with Path(ballot.payload["calls"]).open("a") as calls:
        calls.write(".")
        return ballot.payload["replies"][calls.tell() - 1]


@pytest.mark.parametrize(
    ("replies", "isolation", "winner"),
    [
        (["Sign.", "sign"], None, "sign"),
        (["Sign.", "sign"], "process", "sign"),
        (["reject", "sign"], None, "sign"),
        ([OPTIONS, "sign"], None, "sign"),
        (["Sign.", "Sign!"], None, None),
    ],
    ids=["no-option", "isolated", "barred", "two-options", "never-valid"],
)
async def test_an_invalid_ballot_uses_the_retries_and_is_logged(mesh, tmp_path, caplog, replies, isolation, winner):
    agent = Agent("legal")
    agent.votes(retries=1, isolation=isolation)(hesitate)
    payload = {"calls": str(tmp_path / "calls"), "replies": replies}
    async with working(mesh, agent):
        decision = await mesh.vote("Sign?", OPTIONS, roles=["legal"], payload=payload, barred={"legal": ["reject"]})
    assert (decision.winner, (tmp_path / "calls").read_text()) == (winner, "..")
    assert decision.invalid == ({} if winner else {"legal": "no option 'Sign!'"})
    assert isolation or caplog.text.count("invalid ballot") == (1 if winner else 2)
    assert await mesh.dead.counts() == {}


@dataclass
class Order:
    item: str
    count: int = 1


def count(message: Message[Order]) -> int:
    return message.payload.count


def approve(ballot: Ballot[Order]) -> str:
    return "sign" if ballot.payload == Order("lamp") else "reject"


async def count_in_a_run(run: Run, message: Message[Order]) -> int:
    return count(message)


async def approve_in_a_run(run: Run, ballot: Ballot[Order]) -> str:
    return approve(ballot)


@pytest.mark.parametrize("form", ["thread", "process", "workflow"])
async def test_a_role_gets_its_payload_in_the_declared_type(mesh, form):
    agent, options = Agent("stock"), {} if form == "workflow" else {"isolation": form}
    agent.on("count", **options)(count_in_a_run if form == "workflow" else count)
    agent.votes(**options)(approve_in_a_run if form == "workflow" else approve)
    async with working(mesh, agent):
        assert (await mesh.collect("count", Order("lamp", 3), roles=["stock"])).responses == (("stock", 3),)
        assert (await mesh.vote("Sign?", OPTIONS, roles=["stock"], payload={"item": "lamp"})).winner == "sign"
        decision = await mesh.vote("Sign?", OPTIONS, roles=["stock"], payload={"item": "lamp", "count": "many"})
    assert "count" in decision.invalid["stock"]


async def test_a_process_gets_its_payload_in_the_declared_type(mesh):
    agent = Agent("stock")
    agent.on("count")(count)
    agent.votes()(approve)
    async with working(mesh, agent):
        assert await mesh.request("count", {"item": "lamp"}) == 1
        assert (await mesh.vote("Sign?", OPTIONS, payload={"item": "lamp"})).winner == "sign"
        with pytest.raises(RemoteError, match=r"invalid payload.*item"):
            await mesh.request("count", {})
