"""Two applications for 0.7. Each declaration of the affected one has a harmless counterpart in the other.

Run one as `doctor_app.py affected|harmless URL SHARDS`. It prints a line when the mesh is complete.
"""

import asyncio
import logging
import sys

from streammesh import Agent, Ballot, Debounce, Mesh, Run, Unique
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually


def ticket(title: str = "", priority: str = "low") -> None: ...
def refresh(customer: str = "") -> None: ...
def index(pages: list[int]) -> None: ...
def rank(priority: str) -> None: ...
def failed(**payload: str) -> None: ...
async def remind(run: Run, delay: int = 0) -> None: ...
async def review(run: Run, priority: int = 0, key: str = "") -> None: ...
async def huge(run: Run) -> None: ...
def decide(ballot: Ballot) -> str:
    return "yes"


async def ask_tpu(run: Run) -> None:
    await run.call("refresh", to="tpu")


def make(name: str, *, affected: bool = False) -> Agent:
    # The lease outlasts a test that freezes this process.
    agent = Agent(name, gossip=False, lease=300)
    agent.capability("refresh", **({"retention": 60} if affected else {}))(refresh)
    return agent


async def affected(mesh: Mesh) -> list[Agent]:
    before, shop, legal = make("shop"), make("shop", affected=True), Agent("legal", gossip=False, lease=300)
    before.every(hours=1, name="deleted")(refresh)
    await run_until_idle(mesh, before)
    async with working(mesh, make("gpu")):
        await mesh.enqueue("refresh", to="gpu", delay=3600)
    shop.limit("api", concurrency=2)
    shop.capability("ticket", limits=["api"])(ticket)
    shop.cron("*/90 * * * *", name="declared-step")(ticket)
    if ONE_SHARD:
        shop.every(hours=1, name="declared-unique", input={"title": "a"}, unique=Unique())(ticket)
    shop.workflow("remind")(remind)
    shop.workflow("huge", version=2**53 + 1)(huge)
    shop.workflow("ask-tpu")(ask_tpu)
    legal.votes("deal")(decide)
    await mesh.schedule("stored-step", task="refresh", cron="0 */25 * * *")
    await mesh.schedule("stored-long", task="refresh", cron="0," * 600 + "0 0 1 1 *")
    if ONE_SHARD:
        await mesh.schedule("stored-debounce", task="refresh", every=3600, input={"customer": "a"}, debounce=5)
    await mesh.schedule("of-ada", task="refresh", every=3600, headers={"customer": "ada"})
    await mesh.pause("remind")
    await mesh.start("ask-tpu")
    return [shop, legal]


async def harmless(mesh: Mesh) -> list[Agent]:
    shop = make("shop")
    shop.limit("api", concurrency=2)
    shop.capability("index", **({"limits": ["api"]} if ONE_SHARD else {}))(index)
    shop.capability("rank", on_failure="failed")(rank)
    shop.capability("failed")(failed)
    shop.workflow("review", version=2)(review)
    shop.cron("*/30 * * * *", name="declared", headers={"team": "a"})(refresh)
    await mesh.pause("rank")
    async with working(mesh, make("shop")):
        await mesh.enqueue("refresh", to="shop", delay=3600)
    async with working(mesh, make("gpu")):
        await mesh.enqueue("refresh", strategy="least-loaded", delay=3600)
    if ONE_SHARD:
        hourly = {"task": "refresh", "every": 3600}
        await mesh.schedule("no-payload", **hourly, unique=Unique())
        await mesh.schedule("own-key", **hourly, input={"customer": "a"}, unique="a")
        await mesh.schedule("task-key", **hourly, input={"customer": "a"}, debounce=5, key="refresh")
        await mesh.schedule("list", task="index", every=3600, input={"pages": [1]}, debounce=Debounce(5, collect=True))
    return [shop]


async def main(kind: str, url: str, shards: str) -> None:
    async with Mesh.connect(url or None, shards=int(shards)) as mesh:
        agents = await {"affected": affected, "harmless": harmless}[kind](mesh)

        async def is_complete() -> bool:
            declared = {name for agent in await mesh.agents() for name in agent.schedules}
            stored = {record.name for record in await mesh.list_schedules()}
            return declared <= stored and len(await mesh.tasks("delayed")) == 2

        async with working(mesh, *agents):
            await eventually(is_complete, 120)
            sys.stdout.write("complete\n")
            sys.stdout.flush()
            await asyncio.Event().wait()


if __name__ == "__main__":
    # A unique key must be in the shard of its schedule.
    ONE_SHARD = sys.argv[3] == "1"
    logging.disable()
    asyncio.run(main(*sys.argv[1:]))
