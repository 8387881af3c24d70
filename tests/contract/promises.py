"""The promises that every kind of work keeps.

To add one, write a function below ``@promise``. Its docstring appears in docs/reference/contract.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from streammesh.errors import Unconfirmed, UnknownAgent
from streammesh.testing import run_until_idle
from tests.contract.jobs import RunJob
from tests.contract.lab import Lab
from tests.contract.lives import ADA, HOPS, LIVES, in_a_flow
from tests.support.data_scan import places_with
from tests.support.eventually import eventually

DAY = 86_400


@dataclass(frozen=True)
class Promise:
    name: str
    check: Callable[[Lab], Awaitable[None]]


PROMISES: list[Promise] = []


def promise(name: str) -> Callable:
    return lambda check: PROMISES.append(Promise(name, check)) or check


@promise("pause")
async def pause(lab: Lab) -> None:
    """Work does not start while its capability or run is paused. It runs after the resume."""
    await lab.serve()
    await lab.pause()
    job = await lab.start()
    work, resume = await job.work(), lab.resume
    if isinstance(job, RunJob):
        await work.pause()
        await lab.resume()
        resume = work.resume
    await lab.catch_up()
    assert not job.starts()
    await resume()
    assert (await job.ended(), len(job.starts())) == ("succeeded", 1)


@promise("cancel while waiting")
async def cancel_waiting(lab: Lab) -> None:
    """Waiting work that its caller cancels never starts."""
    await lab.serve()
    await lab.pause()
    job = await lab.start()
    await job.work()
    await job.cancel()
    assert await job.ended() == "cancelled"
    await lab.resume()
    await lab.catch_up()
    assert not job.starts()


@promise("cancel while running")
async def cancel_running(lab: Lab) -> None:
    """A cancellation reaches the running handler, which is not retried."""
    await lab.serve(retries=2)
    job = await lab.start(held=True)
    await eventually(job.starts)
    await job.cancel()
    assert (await job.ended(), len(job.starts())) == ("cancelled", 1)


@promise("deadline")
async def deadline(lab: Lab) -> None:
    """Work that still waits at its deadline ends, and never starts. A role's deadline is that of its vote."""
    await lab.serve()
    await lab.pause()
    job = await lab.start(deadline=3600)
    await job.work()
    await lab.clock.jump(hours=2)
    assert await job.ended() == lab.kind.expires_as
    await lab.resume()
    await lab.catch_up()
    assert not job.starts()


@promise("timeout")
async def timeout(lab: Lab) -> None:
    """An attempt that exceeds the handler's `timeout` fails with `TimeoutError`. Workflows use `asyncio.timeout`."""
    await lab.serve(timeout=0.2)
    job = await lab.start(held=True)
    assert (await job.ended(), await job.error_type()) == (lab.kind.fails_as, "TimeoutError")


@promise("retries")
async def retries(lab: Lab) -> None:
    """A failed attempt is repeated under the same ID."""
    await lab.serve(retries=1)
    lab.begin_outage()
    job = await lab.start(fails="once")
    await job.started(2)
    assert await job.ended() == "succeeded"
    first, second = job.starts()
    assert first["id"] == second["id"]


@promise("timeout per call")
async def timeout_per_call(lab: Lab) -> None:
    """A call's `attempt_timeout` replaces the handler's `timeout`."""
    await lab.serve(timeout=3600)
    job = await lab.start(held=True, attempt_timeout=0.2)
    assert (await job.ended(), await job.error_type()) == ("dead", "TimeoutError")
    assert "longer than 0.2 s" in (await (await job.work()).record()).error


@promise("retries per call")
async def retries_per_call(lab: Lab) -> None:
    """A call's `retry_limit` replaces the handler's `retries`."""
    await lab.serve(retries=5)
    lab.begin_outage()
    job = await lab.start(retry_limit=1)
    await job.started(2)
    assert (await job.ended(), len(job.starts())) == ("dead", 2)


@promise("dead letter")
async def dead_letter(lab: Lab) -> None:
    """After its last attempt, a task leaves exactly one dead letter, with its payload and error."""
    await lab.serve()
    lab.begin_outage()
    job = await lab.start(text="two lamps")
    assert await job.ended() == "dead"
    (letter,) = [letter async for letter in lab.mesh.dead.letters(lab.kind.capability)]
    assert (letter.id, letter.error) == ((await job.work()).id, "Unavailable: the supplier is down")
    assert "two lamps" in await lab.mesh.dead.payload(letter)


@promise("limit per key")
async def limit_per_key(lab: Lab) -> None:
    """Under `concurrency=1, each="key"`, work with one key takes turns, and other keys do not wait for it."""
    await lab.serve(limits={"tenant": {"concurrency": 1, "each": "key"}})
    first = await lab.start("first", held=True, key="ada")
    await eventually(first.starts)
    second, other = await lab.start("second", key="ada"), await lab.start("other", key="bob")
    await second.work()
    assert await other.ended() == "succeeded"
    await lab.catch_up()
    assert not second.starts()
    lab.release()
    assert [await first.ended(), await second.ended()] == ["succeeded"] * 2


@promise("takeover")
async def takeover(lab: Lab) -> None:
    """After `kill -9`, another agent restarts the work, as soon as its limits allow."""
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

        async def is_taken_over() -> bool:
            return bool(await lab.mesh.tasks("queued", capability=lab.kind.capability)) or len(job.starts()) > 1

        await eventually(is_taken_over)
        await lab.catch_up()
        assert len(job.starts()) == 1
        await lab.mesh.limits.reset("shared")
    await eventually(lambda: len(job.starts()) == 2, 60)
    lab.release()
    assert (await job.ended(), len(job.starts())) == ("succeeded", 2)


@promise("retention")
async def retention(lab: Lab) -> None:
    """The record is kept for the handler's or workflow's `retention`, even if the work is cancelled while it waits."""
    await lab.serve(retention=30 * DAY)
    done = await lab.start("done")
    await done.ended()
    await lab.pause()
    cancelled = await lab.start("cancelled")
    await cancelled.work()
    await cancelled.cancel()
    for job in (done, cancelled):
        await job.ended()
        assert round(await lab.mesh.store.command("TTL", await job.record_key()) / DAY) == 30


@promise("headers")
async def headers(lab: Lab) -> None:
    """The handler and the middleware get the caller's headers in every attempt."""
    await lab.serve(has_middleware=True, retries=1)
    lab.begin_outage()
    job = await lab.start(fails="once", headers=ADA)
    await job.started(2)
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
    """With `tracing=True`, the work has the trace context in which its caller started it."""
    from opentelemetry.sdk.trace import TracerProvider

    lab.mesh = lab.client = await lab.connect(tracing=True)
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
    assert await (await lab.start()).error_type() == lab.kind.raises


@promise("rejection")
async def rejection(lab: Lab) -> None:
    """A subclass of `Reject` ends the work without a retry or a dead letter, and the caller learns its class."""
    await lab.serve(retries=2)
    job = await lab.start(fails="for good")
    assert (await job.ended(), len(job.starts())) == ("failed", 1)
    assert [letter async for letter in lab.mesh.dead.letters(lab.kind.capability)] == []
    assert await job.error_type() == "OutOfStock"


@promise("root cause")
async def root_cause(lab: Lab) -> None:
    """The caller's error has `cause_type`, and the `data` of a `Reject` as `cause_data`."""
    await lab.serve()
    error = await (await lab.start(fails="for good")).error()
    assert (error["cause_type"], error["cause_data"]) == ("OutOfStock", {"left": 0})
    lab.begin_outage()
    error = await (await lab.start("second")).error()
    assert (error["cause_type"], error["cause_data"]) == ("Unavailable", None)


@promise("chunks")
async def chunks(lab: Lab) -> None:
    """The stream has the chunks in order. After a failed attempt, `Restarted` discards that attempt's chunks."""
    await lab.serve(retries=1)
    lab.begin_outage()
    job = await lab.start(fails="once", reports=True, text="two lamps")
    await job.work()
    live, _ = await asyncio.gather(job.chunks(), job.started(2))
    assert (live, await job.chunks(), await job.result()) == (["first 2", "two lamps"], live, "first 2")


@promise("progress")
async def progress(lab: Lab) -> None:
    """The record shows a task's progress, or a run's status, while the handler runs."""
    await lab.serve()
    job = await lab.start(held=True, reports=True)
    await job.started(1)
    assert await eventually(job.progress) == {"done": 1, "total": 2}


@promise("ID")
async def same_id(lab: Lab) -> None:
    """The handler sees the ID under which callers and operators find the work."""
    await lab.serve()
    job = await lab.start()
    await job.ended()
    work, (start,) = await job.work(), job.starts()
    if lab.kind.name == "role's run":
        assert (await lab.mesh.run(start["id"]).head()).state == "succeeded"
    else:
        assert start["id"] == work.id
    if type(job.handle) is type(work) and lab.kind.name != "child":
        assert job.handle.id == work.id


@promise("repeated call")
async def repeated_call(lab: Lab) -> None:
    """Repeating a call with its ID starts no more work, even after the work has ended."""
    await lab.serve()
    job = await lab.start()
    await job.result()
    again = await lab.start(id=job.id)
    await lab.catch_up()
    await lab.finish()
    assert (await again.result(), len(lab.events("start"))) == ("first 1", 1)


@promise("attempts")
async def attempts(lab: Lab) -> None:
    """The handler and the middleware count attempts from 1, and a task's or step's error has their number."""
    await lab.serve(has_middleware=True, retries=2)
    lab.begin_outage()
    job = await lab.start()
    await job.started(3)
    error, starts = await job.error(), job.starts()
    assert [event["attempt"] for event in lab.events("around") if event["id"] == starts[0]["id"]] == [1, 2, 3]
    assert [start["attempt"] for start in starts] in ([1, 2, 3], [None] * 3)
    if not lab.kind.is_run:
        assert (await (await job.work()).record()).attempt == 3
    if lab.kind.name not in ("auction", "role", "role's run", "child", "update"):
        assert error["attempts"] == 3


@promise("hops")
async def hops(lab: Lab) -> None:
    """Each attempt continues its caller's [hop count](#inheritance), so the hop limit stops a loop."""
    await lab.serve(retries=1)
    lab.begin_outage()
    with in_a_flow():
        job = await lab.start(fails="once")
    await job.started(2)
    assert [start["hops"] for start in job.starts()] == [HOPS + lab.kind.hops] * 2


@promise("durability")
async def durability(lab: Lab) -> None:
    """A call, retry, replay or fork that misses its `durability` raises `Unconfirmed`. Repeating the call is safe."""
    await lab.serve()
    lab.begin_outage()
    failed = {
        life: await lab.start(life, fatal=True) for life in (("retry", "fork") if lab.kind.has_run else ("replay",))
    }
    for job in failed.values():
        await job.error()
    lab.end_outage()
    lab.client, id = await lab.connect(durability="replicas:2"), lab.new_id()
    # Each of these waits for a second.
    calls = {life: LIVES[life].begin(job) for life, job in failed.items()}
    calls["call"] = lab.start(id=id)
    outcomes = await asyncio.gather(*calls.values(), return_exceptions=True)
    lab.client = lab.mesh
    job = await lab.start(id=id)
    assert dict(zip(calls, map(type, outcomes), strict=True)) == dict.fromkeys(calls, Unconfirmed), outcomes
    await lab.finish()
    assert (await job.result(), len(job.starts())) == ("first 1", 1)


@promise("erase")
async def erase(lab: Lab) -> None:
    """`erase` deletes the work that has a header, with its chunks and dead letter. Other customers' work stays."""
    await lab.serve()
    lab.begin_outage()
    ada = await lab.start("first", text="ada's address", reports=True, headers=ADA)
    bob = await lab.start("other", text="bob's address", headers={"customer": "bob"})
    await ada.error_type()
    await bob.error_type()
    await lab.remove_schedules()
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
