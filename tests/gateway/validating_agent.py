"""Every kind of handler, each with a parameter that has a custom validator."""

from dataclasses import dataclass

from pydantic import BaseModel, field_validator

from streammesh import Agent, Run


class Signup(BaseModel):
    mailbox: str

    @field_validator("mailbox")
    @classmethod
    def check(cls, value: str) -> str:
        raise OSError("password in /srv/app") if value == "crash" else ValueError("it needs an at sign")


@dataclass
class Item:
    form: Signup


agent = Agent("signups")


@agent.capability("coroutine")
async def in_coroutine(form: Signup) -> None: ...


@agent.capability("thread")
def in_thread(form: Signup) -> None: ...


@agent.capability("process", isolation="process")
def in_process(form: Signup) -> None: ...


@agent.batch("batch")
async def in_batch(items: list[Item]) -> None: ...


@agent.capability("union")
async def in_union(form: Signup | int) -> None: ...


@agent.workflow("workflow")
async def in_workflow(run: Run, form: Signup) -> None: ...


@agent.workflow("forward")
async def forward(run: Run, form: dict) -> None:
    await run.call("coroutine", form=form)
