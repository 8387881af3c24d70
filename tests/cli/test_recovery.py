"""The commands that recover failed runs: their advice, supplied results, and the order of a bulk retry."""

from __future__ import annotations

import asyncio
import json
import shlex
from contextlib import suppress
from typing import Any

import pytest

from streammesh import Agent, Mesh, Reject, Run, RunHandle
from streammesh.errors import StepFailed
from streammesh.runs.retry.reopen import recovery_advice
from streammesh.testing import assert_replays
from tests.cli.conftest import Cli, Outcome
from tests.support.library import reaches
from tests.support.payment_outage import Outage, outage
from tests.support.serving import Serve

__all__ = ["outage"]


async def run(cli: Cli, *arguments: str) -> Outcome:
    return await asyncio.to_thread(cli, "run", *arguments)


class Shop:
    """Shipping fails while the carrier is ``down``. ``done`` lists the other work."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.down, self.done = mesh, True, list[Any]()
        self.agent = agent = Agent("shop")
        agent.limit("product", each="key", strict=True)

        async def work(what: Any) -> None:
            self.done.append(what)

        for name in ("charge", "reserve", "release"):
            agent.capability(name)(work)

        @agent.capability("ship", retries=0)
        async def ship() -> str:
            if self.down:
                raise Reject("the carrier is down")
            return "shipped"

        @agent.workflow("buy")
        async def buy(run: Run, style: str = "") -> Any:
            await run.call("charge", what="charge")
            await run.child("note", wait=False)
            async with run.saga() as saga:
                with run.section("stock"):
                    await run.call("reserve", what="reserve")
                saga.undo("release", what="release")
                if style == "back":
                    with suppress(StepFailed):
                        return await run.call("ship")
                    await saga.back()
                    raise LookupError("not shipped")
                return await run.call("ship")

        @agent.workflow("note")
        async def note(run: Run) -> None: ...

        @agent.workflow("subscription")
        async def subscription(run: Run, undo: bool = False) -> Any:
            async with run.saga() as saga:
                await run.call("reserve", what="seat")
                if undo:
                    saga.undo("release", what="no seat")
                return await run.child("buy", id="buy")

        @agent.workflow("set-price", limits=["product"])
        async def set_price(run: Run, price: int) -> None:
            await run.call("ship")
            await run.step(work, price)

    async def failed(self, workflow: str, **input: Any) -> RunHandle[Any]:
        await reaches(handle := await self.mesh.start(workflow, input, id="r"), "failed")
        self.down = False
        return handle


@pytest.fixture
async def shop(mesh: Mesh, serve: Serve) -> Shop:
    await serve((started := Shop(mesh)).agent)
    return started


@pytest.mark.parametrize("style", ["", "back"])
async def test_a_rejected_retry_and_a_dry_run_recommend_a_fork_from_the_compensated_block(
    cli: Cli, mesh: Mesh, shop: Shop, style: str
) -> None:
    await shop.failed("buy", style=style)
    rejected, dry = await run(cli, "retry", "r"), await run(cli, "fork", "r", "--dry-run")
    assert (rejected.code, dry.code) == (6, 0)
    assert " ".join(dry.lines) in rejected.err
    assert dry.lines[-1].endswith(f"streammesh run fork r --from stock:reserve.0 -N {mesh.namespace}")
    assert [head.id for head in await mesh.runs(workflow="buy")] == ["r"]
    assert (await run(cli, "fork", "r", "--from", "stock:reserve.0", "--id", "f")).lines == ["f"]
    assert await mesh.run("f").result(30) == "shipped"
    assert shop.done == ["charge", "reserve", "release", "reserve"]
    assert "another fork repeats that work: f." in (await run(cli, "retry", "r")).err


async def test_a_dry_run_names_what_another_starting_point_would_repeat_or_wrongly_keep(cli: Cli, shop: Shop) -> None:
    await shop.failed("buy")

    async def preview(path: str) -> dict[str, Any]:
        return json.loads((await run(cli, "fork", "r", "--from", path, "--dry-run", "--json")).out)["fork"]

    assert (await preview("charge.0"))["repeated"] == ["charge.0", "note.0"]
    assert (await preview("ship.0"))["kept_undone"] == ["stock:reserve.0"]
    assert "charge.0" in (await run(cli, "fork", "r", "--from", "typo.0", "--dry-run")).err
    assert (await run(cli, "fork", "r")).code == 2


async def test_without_recorded_blocks_the_fork_starts_at_the_first_step_and_names_all(mesh: Mesh, shop: Shop) -> None:
    ending = json.loads((await (await shop.failed("buy")).head()).fields["ending"])
    as_in_0_4 = {name: ending[name] for name in ("steps", "compensated")}
    await mesh.store.command("HSET", mesh.keys.run("r"), "ending", json.dumps(as_in_0_4))
    fork = (await recovery_advice(mesh.journal, "r")).fork
    assert (fork.path, fork.compensations_unknown, fork.undone) == ("charge.0", True, [])
    assert {"charge.0", "stock:reserve.0"} <= set(fork.repeated)


@pytest.mark.parametrize("child", ["kept", "expired"])
async def test_a_supplied_result_lets_the_parent_of_a_compensated_child_be_retried(
    cli: Cli, mesh: Mesh, shop: Shop, child: str
) -> None:
    parent, result = await shop.failed("subscription"), "x" * (2_000_000 if child == "expired" else 1)
    assert (await recovery_advice(mesh.journal, "r:buy")).commands == ["streammesh run retry r"]
    if child == "expired":
        await mesh.store.command("DEL", mesh.keys.run("r:buy"), mesh.keys.journal("r:buy"))
    *fork, skip, retry = (await recovery_advice(mesh.journal, "r")).commands
    assert fork == ["streammesh run fork r:buy --from stock:reserve.0"] * (child == "kept")
    assert (await run(cli, "skip", "r", "reserve.0")).code == 6
    assert retry in (await run(cli, *shlex.split(skip)[2:-1], '"replaced below"')).err
    assert await parent.skip("buy.0", result, by="ada") == "ok"
    assert await mesh.store.command("PTTL", mesh.keys.large("r")) > 0
    assert (await run(cli, *shlex.split(retry)[2:])).lines == ["r"]
    assert await parent.result(30) == result
    assert shop.done == ["seat", "charge", "reserve", "release"]
    assert [record["by"] for record in await parent.history() if record.get("was") == "done"] == ["ada"]
    steps = json.loads((await run(cli, "graph", "r", "--format", "json")).out)["steps"]
    assert [step.get("error") or "" for step in steps if step["path"] == "buy.0"] == [""]
    assert_replays(shop.agent, await parent.history(), id="r")


async def test_no_result_can_be_supplied_to_a_parent_that_has_compensated(mesh: Mesh, shop: Shop) -> None:
    parent = await shop.failed("subscription", undo=True)
    assert await parent.skip("buy.0", "shipped") == "closed failed"
    advice = await recovery_advice(mesh.journal, "r")
    assert (advice.commands, advice.fork.children) == (["streammesh run fork r --from reserve.0"], ["buy.0"])


@pytest.mark.parametrize("key", ["lamp", None])
async def test_a_bulk_retry_keeps_the_order_of_a_key(cli: Cli, mesh: Mesh, shop: Shop, key: str | None) -> None:
    # Descending IDs, so that no order by ID can pass.
    runs = []
    # Runs with a key start together, in one millisecond.
    for batch in [range(8)] if key else [[n] for n in range(8)]:
        runs += await asyncio.gather(*(mesh.start("set-price", {"price": n}, id=f"p{9 - n}", key=key) for n in batch))
        await reaches(runs[-1], "failed")
    shop.down = False
    assert (await run(cli, "retry", "--all", "--yes")).code == 0
    await asyncio.gather(*(handle.result(30) for handle in runs))
    assert shop.done == [*range(8)]


async def test_a_bulk_retry_that_retries_nothing_prints_the_commands_to_run_instead(cli: Cli, outage: Outage) -> None:
    await outage.start("with-fallback", "handled", "succeeded")
    await outage.start("order", "failed")
    said = (await run(cli, "retry", "-w", "payment", "--yes")).err.splitlines()
    assert [line.partition("streammesh ")[2] for line in said[2:]] == [
        f"run retry {id} -N {cli.namespace}" for id in ("failed", "handled:pay")
    ]
    assert "--ended-since" in (await run(cli, "retry", "-w", "other", "--since", "1h", "--yes")).err
