"""Every entry point validates the payload of a declared function with the same code."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, cast

import pytest
import tenacity
from pydantic import Field

from streammesh import Agent, Debounce, Mesh, Run, TaskContext, Unique
from streammesh.errors import (
    ConfigError,
    InvalidName,
    InvalidPayload,
    MeshError,
    PayloadConflict,
    RunFailed,
    StepFailed,
)
from streammesh.testing import working
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


@dataclass
class Charge:
    amount: float


@dataclass
class Refund:
    amount: int


BAD: dict[str, dict[str, Any]] = {
    "this Refund would be deserialized as Charge": {"op": Refund(5)},
    "unknown fields: opp": {"opp": 1},
}


@pytest.mark.parametrize("said", BAD)
async def test_schedules_auctions_and_forks_validate_payloads_like_enqueue(mesh: Mesh, said: str) -> None:
    agent, bad = Agent("bank"), BAD[said]

    @agent.capability("book")
    async def book(op: Charge | Refund) -> None: ...

    @agent.workflow("pay")
    async def pay(run: Run, op: Charge | Refund) -> None:
        await run.auction(book, bad)

    with pytest.raises(ConfigError, match=said):
        agent.every(hours=1, input=bad)(book)
    async with working(mesh, agent):
        run = await mesh.start(pay, Charge(5))
        with pytest.raises(RunFailed, match=said):
            await run.result(10)
        for call in (
            mesh.enqueue(book, **bad),
            mesh.schedule("nightly", task=book, input=bad, every=60),
            mesh.schedule("nightly", workflow=pay, input=bad, every=60),
            mesh.auction(book, bad),
            run.fork("book.0", input=bad),
        ):
            with pytest.raises(InvalidPayload, match=said):
                await call


async def test_auction_rejects_an_option_that_collides_with_a_parameter_name(mesh: Mesh) -> None:
    agent = Agent("bank")

    @agent.capability("average")
    async def average(window: int = 1) -> int:
        return window

    @agent.workflow("ask")
    async def ask(run: Run) -> None:
        await run.auction(average, window=3)

    async with working(mesh, agent):
        with pytest.raises(ConfigError, match="window= is ambiguous, because it is both an option of auction"):
            await mesh.auction(average, window=3)
        with pytest.raises(RunFailed, match="window= is ambiguous, because it is both an option of auction"):
            await (await mesh.start(ask)).result(10)
        assert await (await mesh.auction(average, {"window": 3}, window=1)).result(10) == 3


async def test_enqueue_for_a_batch_handler_rejects_a_payload_of_the_wrong_class(mesh: Mesh) -> None:
    @Agent("bank").batch("charge")
    async def charge(charges: list[Charge]) -> None: ...

    with pytest.raises(InvalidPayload, match="this Refund would be deserialized as Charge"):
        await mesh.enqueue(charge, Refund(5))  # type: ignore[call-overload]


async def test_mesh_start_accepts_workflow_inputs_named_built_and_call(mesh: Mesh) -> None:
    agent = Agent("estate")

    @agent.workflow("house")
    async def house(run: Run, built: int, call: str) -> str:
        return f"{built} {call}"

    async with working(mesh, agent):
        assert await (await mesh.start("house", built=1920, call="ada")).result(10) == "1920 ada"


async def returns_bytes() -> bytes:
    return b""


async def takes_a_field(force: bool = Field(False)) -> None: ...


REFUSED: dict[str, Callable[[Agent], object]] = {
    "jitter": lambda agent: agent.every(minutes=1, jitter=cast(Any, "5m")),
    "overlap": lambda agent: agent.every(minutes=1, overlap=cast(Any, "never")),
    "cron='at seven'": lambda agent: agent.cron("at seven"),
    "debounce": lambda _: Debounce(cast(Any, "5m")),
    "until": lambda _: Unique(until="dead"),
    "shards must be an integer.*'2'": lambda _: Mesh.connect("memory://", shards=cast(Any, "2")),
    "unsafe": lambda _: Mesh.connect("memory://", unsafe=cast(Any, "false")),
    "dotted name": lambda agent: agent.rq(cast(Any, returns_bytes)),
    "returns bytes": lambda agent: agent.capability("x")(returns_bytes),
    "cannot be the default": lambda agent: agent.capability("x")(takes_a_field),
}


@pytest.mark.parametrize("said", REFUSED)
def test_invalid_declaration_raises_config_error_immediately(said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        REFUSED[said](Agent("bank"))


async def test_step_failed_error_includes_the_traceback_of_the_failed_child_workflow(mesh: Mesh) -> None:
    agent = Agent("family")

    @agent.workflow("child")
    async def child(run: Run) -> None:
        raise KeyError("lost")

    @agent.workflow("parent")
    async def parent(run: Run) -> str:
        try:
            await run.child(child)
        except StepFailed as error:
            return error.detail
        return ""

    async with working(mesh, agent):
        assert 'raise KeyError("lost")' in await (await mesh.start(parent)).result(10)


class Name(str, Enum):  # noqa: UP042 (as users write it)
    BAD = "bad"


async def test_runs_and_dead_letters_can_be_filtered_by_a_name_given_as_an_enum_member(mesh: Mesh) -> None:
    agent = Agent("named")

    @agent.capability(Name.BAD)
    async def bad() -> None:
        raise KeyError

    @agent.workflow(Name.BAD)
    async def worse(run: Run) -> None:
        await run.call(bad)

    async with working(mesh, agent):
        await mesh.results([await mesh.start(worse)], timeout=10, raising=False)
    assert len(await mesh.runs(workflow=Name.BAD)) == 1
    assert len([one async for one in mesh.dead.letters(Name.BAD)]) == 1
    assert len((await mesh.dead.newest(5, Name.BAD))[0]) == 1


@pytest.mark.parametrize("bad", [{"deadline": "5m"}, {"priority": "x"}, {"to": "a b"}, {"text": "\ud800"}], ids=ascii)
async def test_saga_undo_raises_immediately_for_invalid_options_or_an_unencodable_payload(
    mesh: Mesh, serve: Serve, bad: dict[str, Any]
) -> None:
    agent = Agent("a")

    @agent.workflow("order")
    async def order(run: Run) -> str:
        try:
            async with run.saga() as saga:
                saga.undo("refund", **bad)
        except MeshError:
            await run.sleep(0.3)
            return "refused"
        return "taken"

    await serve(agent)
    assert await (await mesh.start("order")).result(10) == "refused"


@pytest.mark.parametrize("bad", [{"debounce": "5m"}, {"key": "a b"}, {"cost": "3"}, {"unique": 5}], ids=ascii)
def test_declared_schedule_validates_its_task_options(bad: dict[str, Any]) -> None:
    agent = Agent("a")
    with pytest.raises(ConfigError, match=next(iter(bad))):
        agent.every(minutes=5, **bad)(agent.capability("tidy")(lambda: None))


@pytest.mark.parametrize("bad", [{"url": 5}, {"callbacks": "no"}], ids=ascii)
def test_rq_function_declaration_validates_its_options(bad: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(bad))):
        Agent("a").rq("reports.build", **bad)


async def test_id_of_an_expired_run_can_be_reused_immediately(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("a")
    agent.capability("echo")(lambda n: n)

    @agent.workflow("sync")
    async def sync(run: Run, n: int) -> Any:
        return await run.call("echo", n=n)

    await serve(agent)
    for n in range(4):
        assert await (await mesh.start("sync", n=n, id="acme")).result(10) == n
        # As at the end of its retention.
        await mesh.store.command("DEL", mesh.keys.run("acme"), mesh.keys.journal("acme"))


async def test_map_sends_every_task_to_the_agent_named_in_the_to_option(mesh: Mesh) -> None:
    cpu, gpu = Agent("cpu"), Agent("gpu")
    cpu.capability("who")(lambda: "cpu")
    who = gpu.capability("who")(lambda: "gpu")
    async with working(mesh, cpu, gpu):
        assert [one async for one in mesh.map("who", [{}] * 20, to="gpu")] == ["gpu"] * 20
        assert [one async for one in mesh.map(who.with_options(to="gpu"), [{}] * 20)] == ["gpu"] * 20
        with pytest.raises(InvalidName):
            await anext(mesh.map("who", [{}], to="gpu 1"))


async def test_agent_lookup_and_mesh_request_accept_a_handler_function_instead_of_a_capability_name(mesh: Mesh) -> None:
    agent = Agent("shop")
    render = agent.capability("render")(lambda: None)
    agent.on("hello")(lambda _: "hi")

    @agent.workflow("counts")
    async def counts(run: Run) -> int:
        return len(await run.agents(render))

    async with working(mesh, agent):
        assert await (await mesh.start(counts)).result(10) == 1
        assert await mesh.request("hello", capability=render) == "hi"


async def test_headers_named_source_or_request_reach_the_handler_unchanged(mesh: Mesh, serve: Serve) -> None:
    agent, headers = Agent("ann"), {"source": "web", "request": "r-1"}

    @agent.capability("headers")
    async def echo(ctx: TaskContext) -> dict[str, str]:
        return dict(ctx.headers)

    await serve(agent)
    assert await mesh.call("headers", headers=headers) == headers


WRONG_POLICIES: dict[str, dict[str, Any]] = {
    "expected a number": {"stop": tenacity.stop_after_attempt(cast(Any, "3")) | tenacity.stop_after_delay(5)},
    "an exception class": {"retry": tenacity.retry_if_exception_type(cast(Any, [OSError]))},
    "takes a function": {"retry": tenacity.retry_if_exception(cast(Any, OSError))},
    "such as tenacity.stop_after_attempt": {"stop": tenacity.wait_fixed(1)},
}


@pytest.mark.parametrize("said", WRONG_POLICIES)
def test_invalid_retry_policy_raises_config_error(said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        Agent("ann").capability("x", retry=tenacity.Retrying(**WRONG_POLICIES[said]))(lambda: None)


async def test_boolean_options_reject_strings_and_another_workflow_cannot_reuse_a_run_id(
    mesh: Mesh, serve: Serve
) -> None:
    agent, no = Agent("ann"), cast(bool, "no")

    @agent.workflow("undoes")
    async def undoes(run: Run) -> None:
        run.saga(stuck=no)

    await serve(agent)
    with pytest.raises(RunFailed, match="invalid stuck='no'"):
        await (await mesh.start("undoes", id="one")).result(10)
    with pytest.raises(PayloadConflict):
        await mesh.start("other", id="one", on_conflict="again")
    with pytest.raises(ConfigError, match="invalid idempotent='no'"):
        await mesh.request("ping", idempotent=no)
    with pytest.raises(ConfigError, match="invalid tracing='no'"):
        Mesh.connect(mesh.url, tracing=no)


def give_back(amount: int, retries: int = 0) -> None: ...


@pytest.mark.parametrize(
    ("given", "said"), [({"amout": 1}, "could not call give_back"), ({"amount": 1, "retries": 3}, "is an option of")]
)
async def test_run_fails_if_saga_undo_gets_arguments_that_do_not_match_the_compensation_signature(
    mesh: Mesh, serve: Serve, given: dict[str, int], said: str
) -> None:
    agent = Agent("ann")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        async with run.saga() as saga:
            saga.undo(give_back, **given)

    await serve(agent)
    with pytest.raises(RunFailed, match=said):
        await (await mesh.start("order")).result(10)
