"""A workflow that polls for signals when it begins. `python polling_app.py URL NAMESPACE` runs it until it is idle."""

import sys
from contextlib import suppress

from streammesh import Agent, Run

agent, outage = Agent("importer"), []


async def load(seen: list) -> list:
    if outage:
        raise OSError(outage.pop())
    return seen


@agent.workflow("import")
async def import_all(run: Run, restart: bool = False, parks: bool = False) -> list:
    if restart:
        run.continue_as_new()
    seen = []
    for name in ("stop", "skip", "never"):
        with suppress(TimeoutError):
            while True:
                seen.append(await run.signal(name, timeout=0, as_type=int))
    if parks:
        await run.signal("go")
    return await run.step(load, seen)


if __name__ == "__main__":
    agent.run(sys.argv[1], namespace=sys.argv[2], burst=True)
