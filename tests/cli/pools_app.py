"""An application that `test_worker_pools.py` splits into pools."""

import asyncio

from streammesh import Agent, Run, TaskContext

agent = Agent("shop")
agent.limit("database", concurrency=1)


async def use_database(ctx: TaskContext) -> list:
    key = ctx.mesh.keys.user("running")
    running = await ctx.mesh.store.command("INCR", key)
    await asyncio.sleep(0.005)
    await ctx.mesh.store.command("DECR", key)
    return [ctx.agent.partition(".")[0], running]


agent.capability("search.index", limits=["database"])(use_database)
agent.capability("mail.send", limits=["database"], on_failure="search.cleanup")(use_database)
agent.can_handle("search.index")(lambda payload, load: True)


@agent.every(hours=1)
@agent.capability("search.cleanup")
async def cleanup(ctx: TaskContext) -> str:
    return ctx.agent.partition(".")[0]


@agent.workflow("orders.checkout")
async def checkout(run: Run) -> list:
    return [(await run.call(name))[0] for name in ("search.index", "mail.send")]


other = Agent("other")
other.capability("reports.build")(lambda: "built")
