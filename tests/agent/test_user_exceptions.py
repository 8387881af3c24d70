"""Any exception from user code fails only that piece of work, with the cause, and the agent keeps running."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from types import FunctionType
from typing import Any

import pytest
import tenacity

from streammesh import Agent, Ballot, Bid, CallForBids, Mesh, TaskContext
from streammesh.errors import NoBids, RemoteError, TaskDead, TaskFailed
from streammesh.runtime.guarded_call import Raised, call_function, single_error
from streammesh.testing.leaks import leaked_keys
from streammesh.text.printable import LINE, OneLine
from streammesh.wire.error_text import error_text, exc_info, traceback_text
from streammesh.wire.text_checks import LONGEST_ERROR
from tests.support.eventually import eventually
from tests.support.serving import seen_ready


class Careless(BaseException):
    pass


class Wordless(Exception):
    def __str__(self) -> str:
        raise ValueError("no words")

    __repr__ = __str__


class Leaving(Exception):
    def __str__(self) -> str:
        raise SystemExit(4)

    __repr__ = __str__


class Proxying(Exception):
    """Exposes the fields of an API response as attributes, so a missing attribute raises KeyError."""

    def __getattr__(self, name: str) -> Any:
        return {"code": 503}[name]


class Truthless(Exception):
    def __bool__(self) -> bool:
        raise ValueError("the truth of this is ambiguous")


class Odd(Exception):
    def __init__(self, code: int, lock: object) -> None:
        super().__init__(code, lock)

    def __reduce__(self) -> Any:
        raise TypeError("not to be pickled")


def noted() -> BaseException:
    error = ValueError("boom")
    error.add_note("while order 17 was packed")
    error.__notes__.append(17)  # type: ignore[arg-type]
    return error


def circular() -> BaseException:
    first, second = ValueError("first"), ValueError("second")
    first.__cause__, second.__cause__ = second, first
    return first


def deep(levels: int) -> BaseException:
    error: BaseException = KeyboardInterrupt("down here")
    for n in range(levels):
        error = BaseExceptionGroup(f"level {n}", [error])
    return error


class Unreadable:
    """The loader of a module that has no source."""

    def get_source(self, name: str) -> str:
        raise ValueError("this is made of a template")


def sourceless() -> BaseException:
    """Raises from code like that of a template: nobody can read the lines of its traceback."""
    code = compile("raise ValueError('line 1 of a template')", "caf\udce9.html", "exec")
    FunctionType(code, {"__name__": "template", "__loader__": Unreadable()})()
    raise AssertionError


#: Each exception that is raised, and the text that can be read of it afterwards.
WAYS: dict[str, tuple[Callable[[], BaseException], str]] = {
    "exit": (lambda: SystemExit(3), "SystemExit: 3"),
    "interrupt": (lambda: KeyboardInterrupt(), "KeyboardInterrupt"),
    "closed": (lambda: GeneratorExit("x"), "GeneratorExit: x"),
    "cancelled": (lambda: asyncio.CancelledError("leaked"), "CancelledError: leaked .*cancelled itself"),
    "cancelled future": (lambda: concurrent.futures.CancelledError("leaked"), "CancelledError: leaked"),
    "stop": (lambda: StopIteration(7), "StopIteration"),
    "stop async": (lambda: StopAsyncIteration(7), "StopAsyncIteration"),
    "careless": (lambda: Careless("oops"), "Careless: oops"),
    "wordless": (lambda: Wordless(), "Wordless: its text cannot be told"),
    "leaving": (lambda: Leaving(), "Leaving: its text cannot be told"),
    "huge": (lambda: ValueError("x" * 3_000_000), "ValueError: xxx"),
    "surrogates": (lambda: ValueError("caf\udce9"), r"ValueError: caf\\udce9"),
    "lines": (lambda: ValueError("one\ntwo\x1b[31m\x00"), "ValueError: one.two"),
    "odd": (lambda: Odd(503, object()), "Odd: "),
    "noted": (noted, "ValueError: boom .*while order 17 was packed"),
    "proxying": (lambda: Proxying("x"), "Proxying: x"),
    "truthless": (lambda: Truthless("x"), "Truthless: x"),
    "circular": (circular, "ValueError: first"),
    "group": (
        lambda: ExceptionGroup("several", [ValueError("a"), ExceptionGroup("more", [Wordless(), TypeError("b")])]),
        r"ExceptionGroup: several \(2 sub-exceptions\): ValueError: a; Wordless: .*; TypeError: b",
    ),
    "worse group": (
        lambda: BaseExceptionGroup("bad", [SystemExit(5), KeyboardInterrupt(), asyncio.CancelledError(), Leaving()]),
        "BaseExceptionGroup: bad .*SystemExit: 5; KeyboardInterrupt; CancelledError; Leaving",
    ),
    "deep group": (lambda: deep(60), "BaseExceptionGroup: level 59 .*KeyboardInterrupt: down here"),
}
EXPECTED = {way: re.compile(said, re.DOTALL) for way, (_, said) in WAYS.items()}


def fail(way: str) -> Any:
    raise WAYS[way][0]()


async def fail_later(way: str) -> Any:
    await asyncio.sleep(0)
    if way == "stop":
        # Out of an `async def` Python lets none go: it makes a RuntimeError of it.
        next(iter(()))
    raise WAYS[way][0]()


MODES = pytest.mark.parametrize("mode", ["async", "thread"])


def raising(mode: str, way_of: Callable[..., str]) -> Callable[..., Any]:
    """A function, ``async def`` or not, that raises what its arguments ask for."""

    def plain(*args: Any) -> Any:
        return fail(way_of(*args))

    async def later(*args: Any) -> Any:
        return await fail_later(way_of(*args))

    return later if mode == "async" else plain


Serve = Callable[[Agent], Awaitable[str]]


@pytest.fixture
async def serve(mesh: Mesh) -> AsyncIterator[Serve]:
    at_work: list[tuple[Agent, asyncio.Task[None]]] = []

    async def start(agent: Agent) -> str:
        @agent.capability("fine")
        async def fine(n: int) -> int:
            return n

        at_work.append((agent, asyncio.create_task(agent.serve(mesh))))
        return await seen_ready(mesh, agent)

    yield start
    for agent, _ in at_work:
        agent.stop()
    await asyncio.gather(*(serving for _, serving in at_work))
    assert await leaked_keys(mesh) == []


async def still_well(mesh: Mesh, agent: Agent) -> None:
    """The agent answers, and nothing of it is taken."""
    assert await mesh.call("fine", n=1, timeout=30) == 1
    assert agent.serving is not None
    claims, mail = agent.serving.parts.tasks.slots, agent.serving.parts.mail.slots
    await eventually(lambda: (claims.running, mail.running, len(claims.behind), len(mail.behind)) == (0, 0, 0, 0))


@MODES
async def test_any_exception_in_a_handler_dead_letters_its_task(
    mesh: Mesh, serve: Serve, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("odd")

    async def inline(way: str) -> Any:
        return await fail_later(way)

    agent.capability("end")(inline if mode == "async" else fail)
    await serve(agent)
    for way, said in EXPECTED.items():
        caplog.clear()
        task = await mesh.enqueue("end", way=way)
        with pytest.raises(TaskDead) as dead:
            await task.result(30)
        assert said.search(str(dead.value)), way
        await still_well(mesh, agent)
        record = await task.record()
        assert (record.fields["reason"], record.fields["error"]) == ("failed", str(dead.value))
        assert len(record.fields["error"]) <= LONGEST_ERROR, way
        assert "test_user_exceptions.py" in record.fields["error_detail"], way
        (line,) = [one for one in caplog.records if one.levelno >= logging.ERROR]
        assert line.exc_info, way
        assert task.id in line.getMessage(), way


@MODES
async def test_any_exception_in_can_handle_dead_letters_its_task(mesh: Mesh, serve: Serve, mode: str) -> None:
    agent = Agent("odd")
    agent.can_handle("asked")(raising(mode, lambda payload, load: payload["way"]))

    @agent.capability("asked", retries=0)
    async def asked(way: str) -> str:
        return way

    await serve(agent)
    for way, said in EXPECTED.items():
        with pytest.raises(TaskDead) as dead:
            await mesh.call("asked", way=way, timeout=30)
        assert said.search(str(dead.value)), way
        await still_well(mesh, agent)


@MODES
@pytest.mark.full
async def test_any_exception_in_a_message_handler_reaches_the_requester(
    mesh: Mesh, serve: Serve, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("odd")
    agent.on("end")(raising(mode, lambda message: message.payload))
    id = await serve(agent)
    for way, said in EXPECTED.items():
        caplog.clear()
        with pytest.raises(RemoteError) as remote:
            await mesh.request("end", way, to=id, timeout=30)
        assert said.search(str(remote.value)), way
        sent = await mesh.send(id, "end", way)
        (letter,) = await eventually(lambda sent=sent: letters(mesh, sent))  # type: ignore[misc]
        assert said.search(letter["error"]), way
        await mesh.broadcast("end", way)
        await eventually(lambda: len([one for one in caplog.records if one.levelno >= logging.ERROR]) == 3)
        await still_well(mesh, agent)


async def letters(mesh: Mesh, id: str) -> list[dict[str, str]]:
    entries = await mesh.store.command("XRANGE", f"{mesh.keys.prefix()}dead:inbox", "-", "+")
    found = [dict(zip(flat[::2], flat[1::2], strict=True)) for _, flat in entries]
    return [one for one in found if one["id"] == id]


@pytest.mark.full
async def test_task_is_dead_lettered_if_its_handler_raises_any_exception_while_reading_a_topic(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("odd", slots=2)

    @agent.capability("listen")
    async def listen(way: str, group: str | None = None) -> None:
        async with mesh.subscribe("news", group, start="head") as messages:
            async for _ in messages:
                fail(way)

    await serve(agent)
    await mesh.publish("news", 1)
    for way, said in EXPECTED.items():
        for group in (None, f"group-{way.replace(' ', '-')}"):
            with pytest.raises(TaskDead) as dead:
                await mesh.call("listen", way=way, group=group, timeout=30)
            # In an `async def`, Python makes a RuntimeError of it.
            assert said.search(str(dead.value)), way
            await still_well(mesh, agent)


@MODES
async def test_any_exception_in_a_voter_invalidates_its_ballot(mesh: Mesh, serve: Serve, mode: str) -> None:
    agent = Agent("odd")

    def way_of(ballot: Ballot) -> str:
        return str(ballot.payload)

    agent.votes("odd")(raising(mode, way_of))
    id = await serve(agent)
    for way, said in EXPECTED.items():
        decision = await mesh.vote("?", ["a", "b"], topic="odd", payload=way, deadline=5)
        assert said.search(decision.invalid[id]), way
        await still_well(mesh, agent)


@MODES
async def test_any_exception_in_a_bidder_counts_as_a_refusal(mesh: Mesh, serve: Serve, mode: str) -> None:
    agent = Agent("odd")

    def way_of(call: CallForBids) -> str:
        return str(call.payload["way"])

    agent.capability("work")(fail)
    agent.bids("work")(raising(mode, way_of))
    await serve(agent)
    for way, said in EXPECTED.items():
        auction = await mesh.auction("work", way=way, fallback="none", window=5)
        with pytest.raises(NoBids):
            await auction.result(30)
        (bid,) = (await auction.record()).bids
        assert bid.kind == "refusal", way
        assert said.search(bid.reason), way
        await still_well(mesh, agent)


@MODES
@pytest.mark.full
async def test_any_exception_in_a_scorer_is_logged_and_the_auction_completes(
    mesh: Mesh, serve: Serve, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("odd")

    @agent.capability("work")
    async def work(n: int) -> int:
        return n

    @agent.bids("work")
    async def bid(call: CallForBids) -> Bid:
        return Bid(cost=1)

    await serve(agent)
    for way, said in EXPECTED.items():
        caplog.clear()

        def score(bids: Any, way: str = way) -> Any:
            return fail_later(way) if mode == "async" else fail(way)

        auction = await mesh.auction("work", n=3, score=score, confirm=0.2)
        assert await auction.result(30) == 3
        assert [one for one in caplog.records if "the scorer failed" in one.msg and said.search(one.getMessage())], way
        await still_well(mesh, agent)


@MODES
async def test_any_exception_in_a_membership_watcher_is_logged(
    mesh: Mesh, serve: Serve, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent, seen = Agent("odd"), []

    for way in WAYS:
        agent.on_join(raising(mode, lambda one, way=way: way))
    agent.on_join(lambda one: seen.append(one.agent))
    await serve(agent)
    other = Agent("other")
    joined = await serve(other)
    await eventually(lambda: joined in seen, timeout=20)
    failures = [
        one.getMessage() for one in caplog.records if "membership watcher" in one.msg and joined in one.getMessage()
    ]
    for way, said in EXPECTED.items():
        assert any(said.search(line) for line in failures), way
    other.stop()
    await still_well(mesh, agent)


async def test_user_callback_that_cancels_its_own_asyncio_task_fails_without_harming_the_agent(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent, seen = Agent("odd", slots=2), []

    async def end(*_: Any) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(1)

    agent.can_handle("asked")(end)
    agent.capability("asked")(fail)
    agent.on("end")(end)
    agent.votes("odd")(end)
    agent.bids("fine")(end)
    agent.on_join(end)
    agent.on_join(lambda one: seen.append(one.agent))

    @agent.capability("end")
    async def ends() -> None:
        await end()

    id = await serve(agent)
    for capability, payload in (("end", {}), ("asked", {"way": "exit"})):
        with pytest.raises(TaskDead, match=r"CancelledError.*cancelled itself"):
            await mesh.call(capability, payload, timeout=30)
        await still_well(mesh, agent)
    with pytest.raises(RemoteError, match=r"CancelledError.*cancelled itself"):
        await mesh.request("end", to=id, timeout=30)
    assert "CancelledError" in (await mesh.vote("?", ["a", "b"], topic="odd", deadline=5)).invalid[id]
    auction = await mesh.auction("fine", n=1, fallback="none", window=5)
    with pytest.raises(NoBids):
        await auction.result(30)
    await mesh.broadcast("end")
    await eventually(lambda: any("broadcast" in one.getMessage() for one in caplog.records))
    await serve(Agent("other"))
    await eventually(lambda: len(seen) >= 1)
    await still_well(mesh, agent)


@dataclass
class Unwritten:
    """An object that cannot be written: its property raises ``way``."""

    way: str

    def __getattribute__(self, name: str) -> Any:
        way = object.__getattribute__(self, "way")
        return fail(way) if name == "way" else object.__getattribute__(self, name)


async def test_unserializable_ballot_is_invalid(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("odd")

    @agent.votes("odd")
    async def vote(ballot: Ballot) -> Any:
        return Unwritten(str(ballot.payload))

    id = await serve(agent)
    for way in WAYS:
        if way in ("stop", "stop async"):
            continue
        decision = await mesh.vote("?", ["a", "b"], topic="odd", payload=way, deadline=5)
        assert id in decision.invalid, way
        await still_well(mesh, agent)


def test_log_formatter_handles_any_exception() -> None:
    for way, (make, _) in WAYS.items():
        for error in (make(), _caused(make())):
            record = logging.LogRecord("x", logging.ERROR, "x", 1, "said", (), (type(error), error, None))
            assert "said" in OneLine(LINE).format(record), way
            record.exc_info = exc_info(error)
            assert "said" in OneLine(LINE).format(record), way


def _caused(cause: BaseException) -> BaseException:
    error = ValueError("outer")
    error.__cause__ = cause
    return error


async def test_exception_group_with_a_single_error_is_unwrapped(mesh: Mesh, serve: Serve) -> None:
    from streammesh import Reject, Retry

    agent = Agent("odd")

    async def raises(error: Exception) -> None:
        raise error

    @agent.capability("rejects")
    async def rejects() -> None:
        async with asyncio.TaskGroup() as outer:

            async def inner() -> None:
                async with asyncio.TaskGroup() as group:
                    group.create_task(raises(Reject("not ours")))
                    group.create_task(asyncio.sleep(60))

            outer.create_task(inner())

    @agent.capability("again")
    async def again(ctx: TaskContext) -> int:
        if ctx.attempt == 1:
            async with asyncio.TaskGroup() as group:
                group.create_task(raises(Retry(after=0)))
        return ctx.failures

    @agent.capability("both")
    async def both() -> None:
        raise ExceptionGroup("both", [Reject("no"), ValueError("boom")])

    await serve(agent)
    with pytest.raises(TaskFailed, match=r"^not ours$"):
        await mesh.call("rejects", timeout=30)
    assert await mesh.call("again", timeout=30) == 0
    with pytest.raises(TaskDead, match=r"ExceptionGroup: both .*Reject: no; ValueError: boom"):
        await mesh.call("both", timeout=30)
    await still_well(mesh, agent)


async def test_awaitable_returned_by_a_sync_function_is_awaited() -> None:
    async def later() -> int:
        await asyncio.sleep(0)
        return 7

    class Called:
        async def __call__(self) -> int:
            return await later()

    assert [await call_function(one) for one in (later, lambda: later(), Called())] == [7, 7, 7]
    with pytest.raises(Raised) as raised:
        await call_function(lambda: fail_later("exit"))
    assert isinstance(raised.value.error, SystemExit)


def test_user_coroutine_is_closed_when_its_wrapper_coroutine_is_closed() -> None:
    waits: list[str] = []

    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            waits.append("closed")

    work = call_function(wait)
    loop = asyncio.new_event_loop()
    task = loop.create_task(work)
    loop.run_until_complete(asyncio.sleep(0))
    work.close()
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    loop.close()
    assert waits == ["closed"]


def test_single_error_is_found_in_a_deeply_nested_group() -> None:
    assert isinstance(single_error(deep(40)), KeyboardInterrupt)


@pytest.mark.parametrize("way", WAYS)
def test_every_error_has_a_bounded_message_and_traceback(way: str) -> None:
    with pytest.raises(BaseException) as raised:
        fail(way)
    error = Raised(raised.value).error
    said, detail = error_text(error), traceback_text(error)
    assert EXPECTED[way].search(said)
    assert len(said.encode()) <= 4 * LONGEST_ERROR
    assert "test_user_exceptions.py" in detail
    assert len(detail) <= 16384


def test_traceback_is_formatted_without_source_code() -> None:
    with pytest.raises(ValueError, match="line 1 of a template") as raised:
        sourceless()
    assert "test_user_exceptions.py" in traceback_text(raised.value)
    assert "line 1 of a template" in traceback_text(raised.value)
    assert "line 1 of a template" in logging.Formatter().formatException(exc_info(raised.value) or (None, None, None))


def test_large_exception_group_is_summarized() -> None:
    said = error_text(ExceptionGroup("many", [ValueError(f"no {n} " + "x" * 5000) for n in range(1000)]))
    assert "and 995 more" in said
    assert len(said) <= LONGEST_ERROR
    assert said.count("ValueError: no") >= 3


def test_tenacity_retry_error_reports_the_last_error() -> None:
    attempt = tenacity.Future(2)
    attempt.set_exception(OSError("no route"))
    assert error_text(tenacity.RetryError(attempt)) == "RetryError: the last attempt ended with OSError: no route"
    attempt = tenacity.Future(2)
    attempt.set_result(None)
    assert "state=finished" in error_text(tenacity.RetryError(attempt))


def test_large_error_message_is_rendered_only_once() -> None:
    made = list[int]()

    class Rows:
        def __repr__(self) -> str:
            made.append(1)
            return "row, " * 1_000_000

    error = ValueError("these do not fit", Rows())
    raised = Raised(error)
    assert error_text(raised.error).startswith("ValueError: ('these do not fit', row, row, ")
    assert "these do not fit" in traceback_text(raised.error)
    assert len(made) == 1
