"""An application for both releases. Run an agent as `rolling_app.py ROLE URL MESH FOLDER`."""

import asyncio
import sys
from pathlib import Path

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from streammesh import Agent, Ballot, Run, __version__
from streammesh.sql import Database

role, url, namespace, folder = sys.argv[1:]
db = Database(create_engine(f"sqlite:///{folder}/shop.db?timeout=60"))
worker, judge = Agent("worker", slots=4), Agent("judge")
worker.lifespan(db.relay)


@db.transaction
def book(session: Session, id: str, what: str) -> None:
    session.execute(text("INSERT INTO ledger VALUES (:id, :what, :by)"), {"id": id, "what": what, "by": __version__})
    if what == "shipped":
        db.outbox(session).enqueue("book", {"id": id, "what": "mailed"})


worker.capability("book")(book)


@worker.workflow("order")
async def order(run: Run) -> str | None:
    await run.step(book, run.id, "reserved")
    await run.call("book", {"id": run.id, "what": "charged"})
    decision = await run.vote(run.id, ["yes", "no"], topic="order", quorum=2, deadline=600)
    await run.signal("packed")
    await run.step(book, run.id, "shipped")
    return decision.winner


@judge.votes("order")
async def decide(ballot: Ballot) -> str:
    """Keep the vote open until the test has replaced a worker."""
    Path(folder, f"{ballot.question}.asked").touch()
    while not Path(folder, f"{ballot.question}.decide").exists():  # noqa: ASYNC110 (another process writes the file)
        await asyncio.sleep(0.1)
    return "yes"


{"worker": worker, "judge": judge}[role].run(url, namespace=namespace)
