"""An application that passes a secret through every kind of value."""

import os
from dataclasses import dataclass

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from streammesh import Agent, Encrypted, Run, TaskContext
from streammesh.sql import Database

db = Database(create_engine(os.environ["DATABASE_URL"]))
agent = Agent("shop")
agent.lifespan(db.relay)


@dataclass
class Receipt:
    text: str


@agent.capability("charge", isolation="process")
def charge(context: TaskContext, card: Encrypted[str]) -> Encrypted[Receipt]:
    context.emit(card)
    return Encrypted.of(Receipt(f"{card.reveal()} charged"))


@db.transaction
def book(session: Session, receipt: Encrypted[Receipt], note: Encrypted[str]) -> Encrypted[str]:
    db.outbox(session).enqueue(charge, card=note)
    return Encrypted.of(f"{receipt.reveal().text}, {note.reveal()}")


@agent.workflow("pay", record_arguments=True)
async def pay(run: Run, card: Encrypted[str], control: str) -> list[Encrypted[str]]:
    receipt = await run.call(charge, card=card)
    first = await run.step(book, receipt, card)
    run.set_status(booked=True)
    return [first, await run.step(book, receipt, await run.signal("code", as_type=Encrypted[str]))]
