"""An agent for the tests of retries, whose steps record their effects and fail on request."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from streammesh import Agent, TaskContext
from streammesh.errors import StepFailed
from tests.support.eventually import eventually


@dataclass
class Payee:
    name: str


class Bank:
    """``verify`` fails for the names in ``broken``. ``effects`` lists what the other steps have done."""

    def __init__(self, *broken):
        self.agent = Agent("bank", slots=32, lease=30)
        self.broken, self.effects, self.ids = set(broken), [], defaultdict(list)

        @self.agent.capability("verify", retries=0)
        async def verify(name: str) -> None:
            await self.verify(Payee(name))

        @self.agent.capability("charge", retries=0)
        async def charge(ctx: TaskContext, name: str, currency: str = "EUR", note: str = "") -> str:
            self.ids[name].append(ctx.id)
            if currency != "EUR":
                raise ValueError(f"unknown currency {currency}")
            await self.verify(Payee(name))
            return await self.pay(Payee(name))

    async def verify(self, payee):
        if payee.name in self.broken:
            raise ConnectionError(f"{payee.name} is unavailable")

    async def pay(self, payee, *details):
        self.effects.append(payee.name)
        return f"receipt for {payee.name}"

    async def fail(self, mesh, serve, workflow):
        """Serve ``workflow``, and return a run of it that has failed."""
        self.agent.workflow("flow")(workflow)
        await serve(self.agent)
        run = await mesh.start("flow", id="r")
        head = await ended(run)
        assert head.state == "failed", head.fields.get("error")
        return run

    async def retry(self, run):
        """End the outage, retry the run, and return its record when it has ended or is stuck."""
        self.broken.clear()
        assert await run.retry() == "ok"
        return await ended(run)


async def ended(run):
    """Return the run's record once the run has ended or is stuck."""

    async def head():
        found = await run.head()
        return found if found.state.final or found.state == "stuck" else None

    return await eventually(head, what=f"{run.id} has ended")


async def each(items, process):
    """Process all items in order, and raise their failures together."""
    results, errors = [], []
    for item in items:
        try:
            results.append(await process(item))
        except (StepFailed, TimeoutError) as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some items failed", errors)
    return results
