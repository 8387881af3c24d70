"""A workflow whose answer has a bound and a custom validator. As a program, it serves the given URL and mesh."""

import asyncio
import sys

from pydantic import BaseModel, Field, field_validator

from streammesh import Agent, Mesh, Run

agent = Agent("desk", gossip=False)


class Payment(BaseModel):
    amount: int = Field(le=500)

    @field_validator("amount")
    @classmethod
    def lucky(cls, amount: int) -> int:
        if amount == 13:
            raise ValueError("13 is unlucky")
        return amount


@agent.workflow("pay")
async def pay(run: Run, team: str) -> int:
    return (await run.ask("How much?", schema=Payment, to=team)).amount


async def main() -> None:
    async with Mesh.connect(sys.argv[1], namespace=sys.argv[2]) as mesh:
        await agent.serve(mesh)


if __name__ == "__main__":
    asyncio.run(main())
