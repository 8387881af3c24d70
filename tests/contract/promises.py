"""The promises that every kind of work keeps.

To add one, write a function below ``@promise``. Its docstring appears in docs/reference/contract.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from streammesh.errors import UnknownAgent
from streammesh.testing import run_until_idle
from tests.contract.lab import Lab
from tests.support.data_scan import places_with
from tests.support.eventually import eventually

DAY = 86_400
ADA = {"customer": "ada"}


@dataclass(frozen=True)
class Promise:
    name: str
    check: Callable[[Lab], Awaitable[None]]


PROMISES: list[Promise] = []


def promise(name: str) -> Callable:
    return lambda check: PROMISES.append(Promise(name, check)) or check


@promise("pause")
async def pause(lab: Lab) -> None:
    """No task of a paused capability starts. It runs after the resume."""
    await lab.serve()
    await lab.pause()
    job = await lab.start()
    await job.task()
    await lab.catch_up()
    assert not job.starts()
    await lab.resume()
    assert (await job.ended(), len(job.starts())) == ("succeeded", 1)


@promise("cancel while waiting")
async def cancel_waiting(lab: Lab) -> None:
    """A waiting task that its caller cancels never starts."""
    await lab.serve()
    await lab.pause()
    job = await lab.start()
    await job.task()
    await job.cancel()
    assert await job.ended() == "cancelled"
    await lab.resume()
    await lab.catch_up()
    assert not job.starts()


@promise("cancel while running")
async def cancel_running(lab: Lab) -> None:
    """A cancellation reaches the running handler, and the task is not retried."""
    await lab.serve(retries=2)
    job = await lab.start(held=True)
    await eventually(job.starts)
    await job.cancel()
    assert (await job.ended(), len(job.starts())) == ("cancelled", 1)


@promise("deadline")
async def deadline(lab: Lab) -> None:
    """A task that still waits at its deadline ends, and never starts. A role's deadline is that of its vote."""
    await lab.serve()
    await lab.pause()
    job = await lab.start(deadline=3600)
    await job.task()
    await lab.clock.jump(hours=2)
    assert await job.ended() == lab.kind.expires_as
    await lab.resume()
    await lab.catch_up()
    assert not job.starts()


@promise("timeout")
async def timeout(lab: Lab) -> None:
    """An attempt that exceeds the handler's `timeout` fails with `TimeoutError`."""
    await lab.serve(timeout=0.2)
    job = await lab.start(held=True)
    assert (await job.ended(), await job.error_type()) == (lab.kind.fails_as, "TimeoutError")


@promise("retries")
async def retries(lab: Lab) -> None:
    """A failed attempt is repeated under the same ID."""
    await lab.serve(retries=1)
    lab.begin_outage()
    job = await lab.start(fails="once")
    assert await job.ended() == "succeeded"
    first, second = job.starts()
    assert first["id"] == second["id"]


@promise("timeout per call")
async def timeout_per_call(lab: Lab) -> None:
    """A call's `attempt_timeout` replaces the handler's `timeout`."""
    await lab.serve(timeout=3600)
    job = await lab.start(held=True, attempt_timeout=0.2)
    assert (await job.ended(), await job.error_type()) == ("dead", "TimeoutError")
    assert "longer than 0.2 s" in (await (await job.task()).record()).error


@promise("retries per call")
async def retries_per_call(lab: Lab) -> None:
    """A call's `retry_limit` replaces the handler's `retries`."""
    await lab.serve(retries=5)
    lab.begin_outage()
    job = await lab.start(retry_limit=1)
    assert (await job.ended(), len(job.starts())) == ("dead", 2)


@promise("dead letter")
async def dead_letter(lab: Lab) -> None:
    """After its last attempt, a task leaves exactly one dead letter, with its payload and error."""
    await lab.serve()
    lab.begin_outage()
    job = await lab.start(text="two lamps")
    assert await job.ended() == "dead"
    (letter,) = [letter async for letter in lab.mesh.dead.letters(lab.kind.capability)]
    assert (letter.id, letter.error) == ((await job.task()).id, "Unavailable: the supplier is down")
    assert "two lamps" in await lab.mesh.dead.payload(letter)


@promise("replay")
async def replay(lab: Lab) -> None:
    """A replayed dead letter runs again. A vote or auction that has ended keeps its outcome."""
    await lab.serve()
    lab.begin_outage()
    job = await lab.start()
    await job.error_type()
    task = await job.task()
    lab.end_outage()
    status = await lab.mesh.dead.replay(await lab.mesh.dead.letter(task.id))
    if not status.startswith("ok"):
        raise NotReplayed(status)
    assert (await job.ended(), len(job.starts())) == ("succeeded", 2)
    assert await lab.mesh.dead.letter(task.id) is None


class NotReplayed(Exception):
    """`DeadLetters.replay` has returned the reason why it keeps the dead letter."""


@promise("limit per key")
async def limit_per_key(lab: Lab) -> None:
    """Under `concurrency=1, each="key"`, tasks with one key take turns, and other keys do not wait for them."""
    await lab.serve(limits={"tenant": {"concurrency": 1, "each": "key"}})
    first = await lab.start("first", held=True, key="ada")
    await eventually(first.starts)
    second, other = await lab.start("second", key="ada"), await lab.start("other", key="bob")
    await second.task()
    assert await other.ended() == "succeeded"
    await lab.catch_up()
    assert not second.starts()
    lab.release()
    assert [await first.ended(), await second.ended()] == ["succeeded"] * 2


@promise("takeover")
async def takeover(lab: Lab) -> None:
    """After `kill -9`, another agent restarts the task, as soon as its limits allow."""
    process, doomed = await lab.serve_in_a_process()
    job = await lab.start(held=True)
    await eventually(job.starts, 60)
    await lab.serve()
    # A run keeps its slot until it ends.
    if is_stopped := lab.limited and not lab.kind.is_run:
        await lab.mesh.limits.set("shared", concurrency=0)
    process.kill()
    process.wait()
    try:
        await lab.mesh.registry.evict(doomed)
    except UnknownAgent:
        assert doomed not in [peer.id for peer in await lab.mesh.agents()]
    if is_stopped:
        working = lab.mesh.task(job.starts()[0]["id"])

        async def is_taken_over() -> bool:
            return (await working.record()).state == "queued" or len(job.starts()) > 1

        await eventually(is_taken_over)
        await lab.catch_up()
        assert len(job.starts()) == 1
        await lab.mesh.limits.reset("shared")
    await eventually(lambda: len(job.starts()) == 2, 60)
    lab.release()
    assert (await job.ended(), len(job.starts())) == ("succeeded", 2)


@promise("retention")
async def retention(lab: Lab) -> None:
    """The task record is kept for the handler's `retention`, even if the task is cancelled while it waits."""
    await lab.serve(retention=30 * DAY)
    done = await lab.start("done")
    await done.ended()
    await lab.pause()
    cancelled = await lab.start("cancelled")
    await cancelled.task()
    await cancelled.cancel()
    for job in (done, cancelled):
        await job.ended()
        assert round(await lab.mesh.store.command("TTL", lab.mesh.keys.task((await job.task()).id)) / DAY) == 30


@promise("headers")
async def headers(lab: Lab) -> None:
    """The handler and the middleware get the caller's headers in every attempt."""
    await lab.serve(has_middleware=True, retries=1)
    lab.begin_outage()
    job = await lab.start(fails="once", headers=ADA)
    assert await job.ended() == "succeeded"
    around = [event for event in lab.events("around") if event["id"] == job.starts()[0]["id"]]
    assert [event["headers"].get("customer") for event in (*around, *job.starts())] == ["ada"] * 4


@promise("middleware")
async def middleware(lab: Lab) -> None:
    """An `around` hook wraps each attempt once."""
    await lab.serve(has_middleware=True)
    job = await lab.start()
    await job.ended()
    (start,) = job.starts()
    assert [event["id"] for event in lab.events("around")].count(start["id"]) == 1


@promise("trace")
async def trace(lab: Lab) -> None:
    """With `tracing=True`, the task has the trace context in which its caller started it."""
    from opentelemetry.sdk.trace import TracerProvider

    await lab.reconnect(tracing=True)
    # The global provider can be set only once in a process.
    tracer = lab.mesh.spans._tracer = TracerProvider().get_tracer("shop")
    await lab.serve(has_middleware=True)
    with tracer.start_as_current_span("checkout") as span:
        job = await lab.start()
    await job.ended()
    (traceparent,) = {event["traceparent"] for event in lab.events("span") if event["id"] == job.starts()[0]["id"]}
    assert f"-{span.get_span_context().trace_id:032x}-" in traceparent


@promise("injection")
async def injection(lab: Lab) -> None:
    """The handler receives the resources of lifespans."""
    await lab.serve(injects=True)
    job = await lab.start()
    assert (await job.ended(), job.starts()[0]["edition"]) == ("succeeded", "spring")


@promise("error type")
async def error_type(lab: Lab) -> None:
    """The caller learns the class of the handler's exception."""
    await lab.serve()
    lab.begin_outage()
    assert await (await lab.start()).error_type() == "Unavailable"


@promise("rejection")
async def rejection(lab: Lab) -> None:
    """A subclass of `Reject` ends the task without a retry or a dead letter, and the caller learns its class."""
    await lab.serve(retries=2)
    job = await lab.start(fails="for good")
    assert (await job.ended(), len(job.starts())) == ("failed", 1)
    assert await lab.mesh.dead.letter((await job.task()).id) is None
    assert await job.error_type() == "OutOfStock"


@promise("root cause")
async def root_cause(lab: Lab) -> None:
    """The caller's error has `cause_type`, and the `data` of a `Reject` as `cause_data`."""
    await lab.serve()
    assert await (await lab.start(fails="for good")).cause() == ["OutOfStock", {"left": 0}]
    lab.begin_outage()
    assert await (await lab.start("second")).cause() == ["Unavailable", None]


@promise("erase")
async def erase(lab: Lab) -> None:
    """`erase` deletes the work that has a header, with its dead letter, and leaves the work of other customers."""
    await lab.serve()
    lab.begin_outage()
    ada = await lab.start("first", text="ada's address", headers=ADA)
    bob = await lab.start("other", text="bob's address", headers={"customer": "bob"})
    await ada.error_type()
    await bob.error_type()
    for schedule in lab.schedules:
        await schedule.remove()
    lab.schedules.clear()
    await lab.mesh.erase(header=ADA)
    assert await bob.state() == lab.kind.fails_as
    kept = {key.partition("}:")[2] for key, _ in await places_with("ada's address", lab.mesh)}
    assert not kept, f"still in {sorted(kept)}"


@promise("run_until_idle")
async def until_idle(lab: Lab) -> None:
    """`run_until_idle` finishes the work that a test has started, before any agent has run."""
    job = await lab.start()
    await run_until_idle(lab.mesh, lab.setup().agent())
    assert job.starts()
    assert (await job.state(), await lab.mesh.runs("open")) == ("succeeded", [])


@promise("burst")
async def burst(lab: Lab) -> None:
    """A burst agent finishes the work that was waiting when it started."""
    await lab.setup().agent().serve(lab.mesh, burst=True)
    jobs = [await lab.start(name) for name in ("first", "second", "third")]
    await lab.setup().agent().serve(lab.mesh, burst=True)
    assert [len(job.starts()) for job in jobs] == [1] * 3
    assert ([await job.state() for job in jobs], await lab.mesh.runs("open")) == (["succeeded"] * 3, [])
