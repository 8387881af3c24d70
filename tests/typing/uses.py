"""Right and wrong uses of declared functions. A line that ends in ``# wrong`` is an error for both type checkers; no
other line is. Nothing here runs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, assert_type

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streammesh import Agent, Chunk, Mesh, Reject, Restarted, Run, RunHandle, Task, TaskContext
from streammesh.errors import MeshError, PayloadConflict
from streammesh.sql import Database, PendingMessage
from streammesh.sync import Mesh as SyncMesh


@dataclass
class Digest:
    text: str


agent = Agent("librarian")


@agent.capability("summarize", retries=3)
async def summarize(text: str, sentences: int = 3) -> Digest:
    return Digest(text[:sentences])


@agent.capability("count")
def count(ctx: TaskContext, text: str) -> int:
    return len(text)


@agent.capability("tell", result="".join)
async def tell(ctx: TaskContext, words: list[str]) -> AsyncIterator[str]:
    for word in words:
        yield word


@agent.batch("embed", size=50)
async def embed(digests: list[Digest]) -> list[float]:
    return [float(len(one.text)) for one in digests]


@agent.batch("check")
async def check(digests: list[Digest]) -> list[bool | Reject]:
    return [Reject("empty") if not one.text else True for one in digests]


@agent.batch("check-in-a-thread")
def check_in_a_thread(digests: list[Digest]) -> list[bool | Reject]:
    return [True for _ in digests]


@agent.batch("store", by="key")
def store(digests: list[Digest], tasks: list[TaskContext]) -> None: ...


@agent.workflow("digest")
async def digest(run: Run, folder: str) -> list[Digest]:
    one = await run.call(summarize, text=folder)
    assert_type(one, Digest)
    assert_type(await run.map(summarize, [{"text": folder}]), list[Digest])
    assert_type(await run.child(again, folder=folder), int)
    assert_type(await run.step(shout, folder), str)
    assert_type(await run.step(later, folder), bytes)
    assert_type(await run.step(shout, folder, retries=3), str)
    assert_type(await run.step(later, folder, retries=3), bytes)
    assert_type(await run.step(shout, folder, at_most_once=True), str)
    assert_type(await run.step(later, folder, at_most_once=True, retries=0), bytes)
    assert_type(await run.ask("Which?", schema=Digest, to="editors"), Digest)
    assert_type(await run.ask("Which?", schema=list[int]), list[int])
    assert_type(await run.ask("Which?", schema=Digest, details=True), Any)
    assert_type(await run.ask("Which?", options=["a", "b"]), Any)
    assert_type(await run.call(summarize.with_options(attempt_timeout=60, retry_limit=2), folder), Digest)
    assert_type(await run.start_child(again.with_options(deadline=60), folder), str)
    assert_type(await run.start_child("again", {"folder": folder}, deadline=60), str)
    await run.start_child(again, folder=5)  # wrong
    await run.step(shout, 5)  # wrong
    await run.step(later)  # wrong
    await run.call(summarize, txt=folder)  # wrong
    await run.call(count, text=5)  # wrong
    await run.child(again, folder=5)  # wrong
    await run.child("again", folder=5, close="abandon")
    return [one]


@agent.workflow("again", version=2)
async def again(run: Run, folder: str) -> int:
    return 1


def shout(text: str) -> str:
    return text.upper()


async def later(text: str) -> bytes:
    return text.encode()


async def client(mesh: Mesh) -> None:
    assert_type(await mesh.call(summarize, text="…"), Digest)
    assert_type(await mesh.call(summarize, "…", 5), Digest)
    assert_type(await mesh.call(count, text="…"), int)
    assert_type(await mesh.call("summarize", text="…"), Any)
    assert_type(await mesh.enqueue(summarize, text="…"), Task[Digest])
    assert_type(await (await mesh.enqueue(count, text="…")).result(), int)
    assert_type(await mesh.enqueue(summarize.with_options(id="a", delay=5), text="…"), Task[Digest])
    assert_type(await mesh.enqueue_many(count, [{"text": "…"}]), list[Task[int] | PayloadConflict])
    assert_type(await mesh.start(digest, folder="."), RunHandle[list[Digest]])
    assert_type(await (await mesh.start(again.with_options(id="a"), folder=".")).result(), int)
    async for one in mesh.map(summarize, [{"text": "…"}], limit=10):
        assert_type(one, Digest)
    async for found in mesh.map(summarize, [{"text": "…"}], raising=False):
        assert_type(found, Digest | MeshError)
    await mesh.enqueue(summarize.with_options(key="acme", cost=2), text="…")
    assert_type(await mesh.call(tell, words=["a"]), Any)
    async for part in (await mesh.enqueue(tell, words=["a"])).stream():
        assert_type(part, Chunk | Restarted)
    async for word in tell(TaskContext.fake(), ["a"]):
        assert_type(word, str)
    assert_type(await mesh.call(embed, Digest("…")), float)
    assert_type(await mesh.call(check, Digest("…")), bool)
    assert_type(await mesh.call(check_in_a_thread, Digest("…")), bool)
    assert_type(await mesh.results(await mesh.enqueue_many(count, [{"text": "…"}])), list[int])
    assert_type(await mesh.enqueue(embed.with_options(unique="a"), Digest("…")), Task[float])
    assert_type(await mesh.call(store, Digest("…")), None)
    assert_type(await embed([Digest("…")]), list[float])
    await mesh.call(embed, "…")  # wrong
    await mesh.call(embed, [Digest("…")])  # wrong
    await mesh.enqueue("summarize", text="…", unique=5)  # wrong
    await mesh.call(tell, words="a")  # wrong
    await mesh.call(summarize)  # wrong
    await mesh.call(summarize, text=5)  # wrong
    await mesh.call(summarize, text="…", sentence=5)  # wrong
    await mesh.call(count, ctx=None, text="…")  # wrong
    await mesh.enqueue(summarize, text="…", id="a")  # wrong
    await mesh.enqueue("summarize", text="…", id=5)  # wrong
    await mesh.start(digest, folder=5)  # wrong
    await mesh.start(digest.with_options(id=5), folder=".")  # wrong
    summarize.with_options(idd="a")  # wrong
    summarize.with_options(priority="hihg")  # wrong
    await mesh.start("digest", on_conflict="atach")  # wrong
    await mesh.enqueue_many(count, [{"text": "…"}], retires=3)  # wrong
    await mesh.schedule("daily", workflow="digest", every=5, missed="last")  # wrong
    await mesh.schedule("daily", workflow=digest, every=5)
    await mesh.schedule("hourly", task=summarize, every=5, input={"text": "…"})
    await mesh.schedule("hourly", task=summarize.with_options(id="a"), every=5)  # wrong
    await mesh.auction(summarize, text="…")
    await mesh.auction(5, text="…")  # wrong


def plainly(mesh: SyncMesh) -> None:
    assert_type(mesh.call(summarize, text="…"), Digest)
    assert_type(mesh.start(again, folder=".").result(), int)
    assert_type(mesh.enqueue(count, text="…").result(5), int)
    mesh.call(summarize, txt="…")  # wrong
    mesh.start(again)  # wrong
    assert_type(mesh.publish("news", id="n1"), str)
    assert_type(mesh.reach_consensus("Pay?", ["yes", "no"], quorum=2).winner, str | None)
    assert_type(mesh.start(again, folder=".").cancel(by="ada"), str)
    mesh.publish("news", idd="n1")  # wrong
    mesh.vote("Pay?", ["yes", "no"], quorum="two")  # wrong
    mesh.run("order-1").signal()  # wrong
    mesh.task("t1").cancel("ada")  # wrong


async def as_before() -> None:
    assert_type(await summarize("…"), Digest)
    await summarize(5)  # wrong


async def with_sql(db: Database, session: Session, async_session: AsyncSession, run: Run) -> None:
    @db.transaction
    def credit(session: Session, cents: int) -> int:
        return cents

    @db.transaction(name="debit", ignore=["cents"])
    async def debit(session: AsyncSession, cents: int) -> int:
        return cents

    @db.transaction
    def in_django(cents: int) -> int:
        return cents

    assert_type(await run.step(credit, 5), int)
    assert_type(await debit(5), int)
    assert_type(in_django(5), int)
    assert_type(db.outbox(session).enqueue(summarize, text="…"), str)
    assert_type(await db.outbox(async_session).enqueue("summarize"), str)
    assert_type(await db.outbox(async_session).pending("id"), PendingMessage | None)
    credit(session, 5)  # wrong
    db.outbox().enqueue(summarize, text=5)  # wrong
    db.outbox(async_session).enqueue("summarize")  # wrong
