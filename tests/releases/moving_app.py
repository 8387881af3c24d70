"""An endless workflow in three deployments: `python moving_app.py first|moving|final URL STORAGE_URL`."""

import sys

from streammesh import Agent, Run, idempotency_key


async def key() -> str:
    return idempotency_key()


def make_agent(deployment: str) -> Agent:
    agent = Agent(deployment)
    agent.limit("customer", concurrency=1, each="key")

    async def subscription_2(run: Run, log: list[tuple[int, str]]) -> list[tuple[int, str]]:
        for _ in range(2):
            if (number := await run.signal("tick")) is None:
                return log
            log.append((number, await run.step(key)))
        return run.continue_as_new(log=log)

    async def subscription(run: Run, numbers: list[int], keys: list[str]) -> None:
        for _ in range(2):
            numbers.append(await run.signal("tick"))
            keys.append(await run.step(key))
        if deployment == "first":
            run.continue_as_new(numbers=numbers, keys=keys)
        run.continue_as_new(subscription_2, log=list(zip(numbers, keys, strict=True)))

    if deployment != "final":
        agent.workflow("subscription", limits=["customer"])(subscription)
    if deployment != "first":
        agent.workflow("subscription", version=2, limits=["customer"])(subscription_2)
    return agent


if __name__ == "__main__":
    make_agent(sys.argv[1]).run(sys.argv[2], storage=sys.argv[3])
