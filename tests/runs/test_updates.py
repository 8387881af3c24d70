"""A running workflow answers each update once, across crashes and continue-as-new."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

from streammesh import Agent, Mesh, Reject, Run, RunState
from streammesh.errors import PayloadConflict, ResultTimeout, RunNotFound, UpdateFailed
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def shop() -> Agent:
    """An agent with the workflow ``cart``, which is filled by updates."""
    agent = Agent("shop")

    @agent.capability("price")
    async def price(item: str) -> int:
        return len(item)

    @agent.workflow("cart")
    async def cart(run: Run, items: list[str], most: int = 4) -> list[str]:
        paid = asyncio.Event()

        @run.update("add")
        async def add(item: str) -> int:
            if len(items) == most:
                raise Reject("the cart is full")
            cost = await run.call(price, item=item)
            items.append(item)
            return cost

        @run.update("pay")
        def pay() -> list[str]:
            paid.set()
            return items

        @run.update("wait")
        async def wait() -> None:
            await run.signal("never")

        if not items:
            await run.signal("again")
            run.continue_as_new(items=["new"], most=most)
        await paid.wait()
        return items

    return agent


async def test_update_without_a_handler_times_out(mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    await serve(shop())
    cart = await mesh.start("cart", items=["mat"])
    with pytest.raises(ResultTimeout):
        await cart.update("ad", item="pen", timeout=0.01)
    await eventually(lambda: "the update 'ad', which has no handler yet (handlers: add, pay, wait)" in caplog.text)
    await cart.terminate()


async def test_waiting_workflow_answers_updates(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    cart = await mesh.start("cart", items=["mat"])
    assert await cart.update("add", item="lamp", timeout=30) == 4
    both = await asyncio.gather(cart.update("add", {"item": "vase"}), cart.update("add", item="cup", timeout=30))
    assert list(both) == [4, 3]
    assert await cart.update("pay", timeout=30) == ["mat", "lamp", "vase", "cup"]
    assert await cart.result(30) == ["mat", "lamp", "vase", "cup"]


async def test_update_error_reaches_the_caller_and_the_run_continues(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    cart = await mesh.start("cart", items=["mat"], most=1)
    with pytest.raises(UpdateFailed, match="the cart is full") as refused:
        await cart.update("add", item="lamp", timeout=30)
    assert refused.value.id == cart.id
    with pytest.raises(UpdateFailed, match="the update is missing item and has unknown fields: itme; add takes item"):
        await cart.update("add", itme="lamp", timeout=30)
    assert await cart.update("pay", timeout=30) == ["mat"]


class Hasty(Reject):
    def __init__(self, code: int) -> None:
        self.code = code


async def test_any_exception_in_an_update_handler_raises_update_failed(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")
    raised: list[tuple[BaseException, str]] = [
        (Reject({"a": 1}), "{'a': 1}"),  # type: ignore[arg-type]
        (Hasty(7), "Hasty: 7"),
        (GeneratorExit("x"), "GeneratorExit: x"),
        (SystemExit(3), "SystemExit: 3"),
        (asyncio.CancelledError("leaked"), "CancelledError: leaked"),
    ]

    @agent.workflow("odd")
    async def odd(run: Run) -> None:
        done = asyncio.Event()

        @run.update("raise")
        def fail(n: int) -> None:
            raise raised[n][0]

        @run.update("end")
        def end() -> None:
            done.set()

        await done.wait()

    await serve(agent)
    run = await mesh.start("odd")
    for n, (_, said) in enumerate(raised):
        with pytest.raises(UpdateFailed, match=f"^{re.escape(said)}"):
            await run.update("raise", n=n, timeout=30)
    await run.update("end", timeout=30)
    await run.result(30)


async def test_update_with_the_same_id_is_applied_once(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    cart = await mesh.start("cart", items=["mat"])
    assert await cart.update("add", item="lamp", id="a", timeout=30) == 4
    assert await cart.update("add", item="lamp", id="a", timeout=30) == 4
    assert await cart.update("pay", timeout=30) == ["mat", "lamp"]
    await cart.result(30)
    assert await cart.update("add", item="lamp", id="a", timeout=30) == 4, "also when the run has ended"


async def test_update_id_can_be_reused_after_the_run_is_restarted_under_the_same_run_id(
    mesh: Mesh, serve: Serve
) -> None:
    await serve(shop())
    for policy, item, cost in (("again", "lamp", 4), ("again", "cup", 3), ("replace", "vases", 5)):
        cart = await mesh.start("cart", items=[policy], id="c", on_conflict=policy)  # type: ignore[call-overload]
        assert await cart.update("add", item=item, id="a", timeout=30) == cost
        assert await cart.update("pay", timeout=30) == [policy, item]
        await cart.result(30)


async def test_cancelling_asyncio_tasks_does_not_disable_updates(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("rash")
    async def rash(run: Run) -> None:
        @run.update("ask")
        async def ask(stop: bool = False) -> str:
            if stop:
                task = asyncio.current_task()
                assert task
                task.cancel()
                await asyncio.sleep(1)
            return "answer"

        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await run.signal("end")

    await serve(agent)
    run = await mesh.start("rash")
    with pytest.raises(UpdateFailed, match="its code cancelled itself"):
        await run.update("ask", stop=True, timeout=30)
    assert await run.update("ask", timeout=30) == "answer"
    await run.signal("end")
    await run.result(30)


@pytest.mark.parametrize("end", ["return", "raise", "cancel"])
async def test_unfinished_saga_in_an_update_handler_is_compensated_when_the_run_ends(
    mesh: Mesh, serve: Serve, end: str
) -> None:
    agent, undone = Agent("shop"), list[str]()

    def undo(what: str) -> None:
        undone.append(what)

    @agent.workflow("order")
    async def order(run: Run) -> str:
        @run.update("book")
        async def book() -> None:
            async with run.saga() as saga:
                saga.undo(run.step, undo, "booked")
                await run.signal("never")

        if await run.signal("end") == "raise":
            raise ValueError("no")
        return "ended"

    await serve(agent)
    run = await mesh.start("order")
    booking = asyncio.create_task(run.update("book", timeout=30))
    await eventually(lambda: _waits_for(mesh, run.id, "never"))
    await (run.cancel() if end == "cancel" else run.signal("end", end))
    with pytest.raises(UpdateFailed, match="has ended without an answer"):
        await booking
    states = {"return": RunState.SUCCEEDED, "raise": RunState.FAILED, "cancel": RunState.CANCELLED}
    await reaches(run, states[end])
    assert undone == ["booked"]


async def _waits_for(mesh: Mesh, id: str, signal: str) -> bool:
    return signal in (await mesh.run(id).head()).fields.get("waits", "")


async def test_last_registered_update_handler_answers(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("paper")
    async def paper(run: Run) -> None:
        at_work = 0
        for phase in ("draft", "review"):

            @run.update("edit")
            async def edit(phase: str = phase) -> list[Any]:
                nonlocal at_work
                at_work += 1
                seen = at_work
                await run.sleep(0.02)
                at_work -= 1
                return [phase, seen]

            await run.signal("next")

    await serve(agent)
    run = await mesh.start("paper")
    for phase in ("draft", "review"):
        edits = [run.update("edit", timeout=30) for _ in range(3)]
        assert await asyncio.gather(*edits) == [[phase, 1]] * 3, "one after the other"
        await run.signal("next")
    await run.result(30)


async def test_pending_updates_fail_when_the_run_ends(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    cart = await mesh.start("cart", items=["mat"])
    with pytest.raises(ResultTimeout, match="it was not cancelled"):
        await cart.update("wait", id="w", timeout=0.1)
    waiting = asyncio.create_task(cart.update("wait", id="w"))
    await cart.update("pay", timeout=30)
    with pytest.raises(UpdateFailed, match="has ended without an answer"):
        await waiting
    with pytest.raises(UpdateFailed, match="no longer accepts updates"):
        await cart.update("add", item="lamp")
    with pytest.raises(RunNotFound):
        await mesh.run("nobody").update("add", item="lamp")


async def test_continue_as_new_carries_over_unread_updates(mesh: Mesh, serve: Serve) -> None:
    """One that is at work gets an answer, too: that it has to come again."""
    cart = await mesh.start("cart", items=[])
    # A call after the interruption would send the update again.
    interrupted = asyncio.create_task(cart.update("wait", id="wait", timeout=30))
    await eventually(lambda: mesh.store.command("HEXISTS", mesh.keys.run(cart.id), "update wait"))
    assert await cart.signal("again") == "ok"
    with pytest.raises(ResultTimeout):
        await cart.update("add", item="vase", id="later", timeout=0)
    await serve(shop())
    with pytest.raises(UpdateFailed, match="continued as new before it answered"):
        await interrupted
    assert await cart.update("add", item="vase", id="later", timeout=30) == 4
    with pytest.raises(ResultTimeout):
        await cart.update("wait", id="wait", timeout=0.1)  # asked again, and at work
    assert await cart.update("pay", timeout=30) == ["new", "vase"]


CART = """
from streammesh import Agent, Run
agent = Agent("shop")
@agent.workflow("cart")
async def cart(run: Run):
    items = []
    @run.update("add")
    def add(item: str) -> int:
        items.append(item)
        return len(items)
    await run.signal("never")
if __name__ == "__main__":
    agent.run(URL, namespace=SPACE)
"""


async def test_update_replies_survive_a_killed_agent(
    script: Callable[[str], subprocess.Popen[str]], url: str, namespace: str
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        cart = await mesh.start("cart")
        first = script(CART)
        assert [await cart.update("add", item=item, timeout=30) for item in "ab"] == [1, 2]
        first.kill()
        third = asyncio.create_task(cart.update("add", item="c", id="c", timeout=30))
        script(CART)
        assert await third == 3
        assert await cart.update("add", item="c", id="c", timeout=30) == 3
        await reaches(cart, "parked")
        await cart.terminate()


async def test_run_gets_stuck_if_a_replay_rejects_an_update_that_was_accepted_earlier(mesh: Mesh, serve: Serve) -> None:
    agent, most = Agent("shop"), [2]

    @agent.workflow("basket")
    async def basket(run: Run) -> list[str]:
        items: list[str] = []

        @run.update("add")
        async def add(item: str) -> int:
            if len(items) >= most[0]:
                raise Reject("the basket is full")
            items.append(item)
            return len(items)

        await run.signal("pay")
        return items

    await serve(agent)
    run = await mesh.start("basket")
    assert [await run.update("add", item=item, timeout=10) for item in ("lamp", "vase")] == [1, 2]
    with pytest.raises(UpdateFailed, match="full"):
        await run.update("add", item="pen", timeout=10)
    await reaches(run, "parked")
    most[0] = 1
    await run.signal("pay")
    await reaches(run, "stuck")
    assert "accepted update add" in (await run.head()).fields["error"]
    # The code may accept now what it has rejected: the caller was told, too, and may ask again.
    most[0] = 3
    await run.resume()
    assert await run.result(10) == ["lamp", "vase", "pen"]


async def test_reusing_an_update_id_for_another_update_raises_payload_conflict(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    run = await mesh.start("cart", items=["lamp"])
    assert await run.update("add", {"item": "pen"}, id="web-1", timeout=10) == 3
    assert await run.update("add", {"item": "pen"}, id="web-1", timeout=10) == 3
    for name, given in (("add", {"item": "vase"}), ("pay", {})):
        with pytest.raises(PayloadConflict, match="web-1"):
            await run.update(name, given, id="web-1", timeout=10)
    assert await run.update("pay", timeout=10) == ["lamp", "pen"]


async def test_updates_do_not_count_toward_the_command_limit(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.runs.run_activation.MAX_COMMANDS", 3)
    agent = Agent("shop")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        run.update("state")(lambda: "open")
        await run.signal("paid")

    await serve(agent)
    run = await mesh.start("order")
    assert [await run.update("state", timeout=10) for _ in range(6)] == ["open"] * 6
    await run.signal("paid")
    await run.result(10)
