"""Workflow runs: throughput, step latency, the memory of a parked run, timer delay and takeover time."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from ops.bench import run_agents, timing_clients
from ops.bench.figures import Figure
from ops.bench.process import Child, Server, until
from ops.bench.workload_size import Size
from streammesh import Mesh, Run
from streammesh.runs.engine.execution import Execution
from streammesh.serialization import codec
from streammesh.wire.keys import Keys

__all__ = ["measure", "parked", "run_flows", "serving", "takeover", "timers"]

Say = Callable[[str], None]


@contextmanager
def serving(
    agents: int, start: Callable[[], AbstractContextManager[Server]] = Server, **options: Any
) -> Iterator[tuple[Server, list[Child]]]:
    """Start a server and agents, and wait until the agents are ready."""
    with start() as server:
        children = [server.child("flows-agent", **options) for _ in range(agents)]
        for child in children:
            child.ready().say("go")
        until(lambda: asyncio.run(timing_clients.ready(server.url)) == agents, 30.0, "the agents are ready", pause=0.1)
        yield server, children


def run_flows(server: Server, **options: Any) -> Any:
    child = server.child("flows", **options).ready()
    child.say("go")
    return child.hear(180.0)


def measure(size: Size, say: Say) -> list[Figure]:
    """Measure throughput and step latency."""
    found: dict[str, list[float]] = {}

    def add(name: str, value: float) -> None:
        found.setdefault(name, []).append(value)

    for turn in range(size.rounds):
        say(f"runs, round {turn + 1} of {size.rounds}")
        with serving(2) as (server, _):
            report = run_flows(server, workflow="chain", steps=1, count=size.flows, at_once=256)
            add("one-step workflows", size.flows / report["seconds"])
        with serving(1) as (server, _):
            chains = run_flows(server, workflow="chain", steps=10, count=size.chains, at_once=1)["took"]
            add("chain of ten remote steps, p50", median(chains))
            add("one sequential remote step, p50", median(chains) / 10)
            report = run_flows(server, workflow="local", steps=20, count=size.flows // 10, at_once=64)
            add("local steps over many runs", size.flows // 10 * 20 / report["seconds"])
            for name, workflow in (("gather", "spread"), ("map", "mapped")):
                took, claims = [], []
                for _ in range(3):
                    before = _claims(server)
                    # The first of the two runs is a warm-up.
                    report = run_flows(server, workflow=workflow, steps=size.fan, count=1, at_once=1)
                    took.append(report["took"][0] / 1000)
                    claims.append(_claims(server) - before)
                add(f"{name} of {size.fan:,}", median(took))
                add(f"claims of the run in a {name} of {size.fan:,}", median(claims) / 2)
        add("replay of a journal of 1,000 records", _replay())
        say("    " + ", ".join(f"{name} {values[-1]:,.3g}" for name, values in found.items()))
    fan = f"{size.fan:,}"
    return [
        Figure.shown("one-step workflows", "/s", found["one-step workflows"]),
        Figure.shown("chain of ten remote steps, p50", "ms", found["chain of ten remote steps, p50"]),
        Figure.shown("one sequential remote step, p50", "ms", found["one sequential remote step, p50"]),
        Figure.shown("local steps over many runs", "/s", found["local steps over many runs"]),
        Figure.shown(f"gather of {fan} calls", "s", found[f"gather of {fan}"]),
        Figure.at_most(
            f"claims of the run in a gather of {fan}", "", found[f"claims of the run in a gather of {fan}"], 140
        ),
        Figure.shown(f"map of {fan} calls", "s", found[f"map of {fan}"]),
        Figure.at_most(f"claims of the run in a map of {fan}", "", found[f"claims of the run in a map of {fan}"], 5),
        Figure.shown("replay of a journal of 1,000 records", "ms", found["replay of a journal of 1,000 records"]),
    ]


def _claims(server: Server) -> int:
    """Return the number of run claims so far."""
    keys = list(server.client.scan_iter("{mesh}:run:*", count=1000))
    return sum(int(server.client.hget(key, "attempt") or 0) for key in keys)


def _replay() -> float:
    """Return the milliseconds to replay a journal of 1,000 records, from 499 sequential calls."""

    async def steps(run: Run, count: int) -> int:
        for n in range(count):
            await run.call("noop", n=n)
        return count

    at = "2026-01-01T00:00:00.000Z"
    records: list[dict[str, Any]] = [
        {"what": "start", "workflow": "w", "version": 1, "input": {"count": 499}, "at": at}
    ]
    for n in range(499):
        records.append({"what": "call", "path": f"noop.{n}", "name": "noop", "payload": {"n": n}, "after": n})
        records.append({"what": "done", "of": f"noop.{n}", "result": n, "at": at})
    texts = [codec.encode(record).decode() for record in records]
    keys = Keys("mesh")
    took = []
    for _ in range(5):
        execution = Execution("r", lambda execution, input: steps(Run(execution, keys), **input))
        began = time.perf_counter()
        execution.load(texts)
        took.append((time.perf_counter() - began) * 1000)
        assert execution.done, "the replay comes to the end"
        execution.close()
    return median(took)


def _states(server: Server, ids: list[str]) -> set[str]:
    """Return the states of these runs."""
    with server.client.pipeline(transaction=False) as pipe:
        for id in ids:
            pipe.hget(f"{{mesh}}:run:{id}", "state")
        return set(pipe.execute())


def parked(size: Size, say: Say) -> list[Figure]:
    """Measure the bytes of a parked run with four records, and check that all runs resume."""
    say(f"parked: {size.parked:,} runs")
    ids = [f"r{n}" for n in range(size.parked)]
    with serving(1) as (server, agents):
        asyncio.run(run_agents.start(server.url, "parked", ["warm-up"], {}))
        until(lambda: _states(server, ["warm-up"]) == {"parked"}, 30.0, "one run is parked")
        resident = agents[0].resident
        for at in range(0, len(ids), 500):
            asyncio.run(run_agents.start(server.url, "parked", ids[at : at + 500], {}))
        until(lambda: _states(server, ids) == {"parked"}, 300.0, "all are parked", pause=0.3)
        sample = ids[:: max(1, len(ids) // 200)]
        usage = [
            sum(int(server.client.memory_usage(f"{{mesh}}:{kind}:{id}", samples=0)) for kind in ("run", "journal"))  # type: ignore[arg-type,misc]
            for id in sample
        ]
        due = int(server.client.memory_usage("{mesh}:due", samples=0)) / len(ids)  # type: ignore[arg-type]
        grown = (agents[0].resident - resident) * 1e6 / len(ids)
        results = asyncio.run(run_agents.finish(server.url, ids, signal="go"))
        assert results == [1] * len(ids)
    return [
        Figure.at_most("a parked run of 4 records, in the server", "bytes", [median(usage) + due], 1600),
        Figure.shown("the same, in the agent", "bytes", [max(0.0, grown)]),
    ]


def timers(size: Size, say: Say) -> list[Figure]:
    """Measure how late timers fire when all are due within one second."""
    say(f"timers: {size.timers:,} due in one second")
    lead = 3 + size.timers / 500
    while (journals := _journals_of_timers(size.timers, lead)) is None:
        lead *= 2
        say(f"    some were due before they were set: once more, with {lead:.0f} s for that")
    late, ended, twice = [], [], 0
    for journal in journals:
        records = [codec.decode(text) for text in journal]
        fired = [record for record in records if record["what"] == "fired"]
        due = next(record["due"] for record in records if record["what"] == "timer")
        twice += len(fired) != 1
        late.append(datetime.fromisoformat(fired[0]["at"]).timestamp() * 1000 - due)
        ended.append(datetime.fromisoformat(records[-1]["at"]).timestamp() * 1000 - due)
    say(f"    p50 {median(late):.0f} ms, p99 {quantiles(late, n=100)[98]:.0f} ms")
    return [
        Figure.shown(
            f"lateness of {size.timers:,} timers in one second, p99", "ms", [max(0.0, quantiles(late, n=100)[98])]
        ),
        Figure.shown("from due to the end of its run, p99", "ms", [quantiles(ended, n=100)[98]]),
        Figure.at_most("timers not fired just once", "", [twice], 0),
    ]


def _journals_of_timers(count: int, lead: float) -> list[list[bytes]] | None:
    """Return the journals of runs whose timers are due within one second, ``lead`` seconds from now.

    Return None if some timers were not yet set at that time.
    """
    with serving(2) as (server, _):
        first = time.time() + lead
        ids = [f"t{n}" for n in range(count)]

        async def start() -> None:
            async with Mesh.connect(server.url, name="bench-start") as mesh:
                for at in range(0, count, 1000):
                    some = range(at, min(at + 1000, count))
                    await asyncio.gather(*(mesh.start("timed", {"until": first + n / count}, id=ids[n]) for n in some))

        asyncio.run(start())
        until(lambda: server.client.zcard("{mesh}:due") == count or time.time() >= first, lead, "all timers are set")
        if time.time() >= first:
            return None
        until(
            lambda: server.client.zcard("{mesh}:due") == 0 and time.time() > first + 1,
            120.0,
            "all timers have fired",
            pause=0.1,
        )
        asyncio.run(run_agents.finish(server.url, ids))
        with server.client.pipeline(transaction=False) as pipe:
            for id in ids:
                pipe.lrange(f"{{mesh}}:journal:{id}", 0, -1)
            return pipe.execute()


def _until_lines(ledger: Path, count: int) -> None:
    until(lambda: ledger.exists() and len(ledger.read_text().splitlines()) > count, 60.0, "runs are on their way")


def takeover(size: Size, say: Say) -> list[Figure]:
    """Measure the seconds from SIGKILL of an agent until its runs resume, and count the repeated steps.

    The cases are: with `CLIENT LIST`, without it, and with a single agent that is restarted.
    """
    lease, figures, again = 2.0, [], 0
    for looks, how in ((True, ""), (False, ", without CLIENT LIST")):
        found: list[float] = []
        for turn in range(size.takeovers):
            say(f"takeover{how}, round {turn + 1} of {size.takeovers}: lease {lease:g} s")
            took, more = _take_over(size, lease, looks)
            say(f"    {len(took)} runs, the last one after {max(took):.2f} s")
            found += took
            again += more
        figures += [
            Figure.at_most(f"takeover of a run, lease 2 s, p99{how}", "s", [quantiles(found, n=100)[98]], lease + 1),
            Figure.shown(f"takeover of a run, lease 2 s, p50{how}", "s", [median(found)]),
        ]
    last = []
    for turn in range(size.takeovers):
        say(f"takeover by an agent that is started then, round {turn + 1} of {size.takeovers}")
        took, more = _take_over(size, lease, alone=True)
        say(f"    {len(took)} runs, the last one after {max(took):.2f} s")
        last.append(max(took))
        again += more
    figures.append(Figure.shown("all runs go on in an agent that is started then", "s", last))
    return [*figures, Figure.at_most("completed steps that ran again", "", [again], 0)]


def _take_over(size: Size, lease: float, looks: bool = True, alone: bool = False) -> tuple[list[float], int]:
    """Return the seconds until each run of a killed agent resumed, and the number of completed steps that ran again.

    With ``alone``, the second agent starts only after the kill.
    """
    with Server() as server:
        if not looks:
            server.client.execute_command("ACL", "SETUSER", "default", "-client|list")
        ledger = Path(server.folder) / "ledger"

        def begun() -> Child:
            return server.child("flows-agent", lease=lease, ledger=str(ledger))

        agents: list[Child] = []
        for _ in range(1 if alone else 2):
            agents.append(begun())
            agents[-1].ready().say("go")
            until(
                lambda: asyncio.run(timing_clients.ready(server.url)) == len(agents),
                30.0,
                "the agent is ready",
                pause=0.1,
            )
        # An agent must see another's connections a few times before it can notice their loss.
        time.sleep(2.5)
        ids = [f"r{n}" for n in range(size.chained)]
        asyncio.run(run_agents.start(server.url, "noted", ids, {"steps": size.noted}))
        _until_lines(ledger, 5 * size.chained)
        holders = {id: str(server.client.hget(f"{{mesh}}:run:{id}", "agent")) for id in ids}
        victim = Counter(holders.values()).most_common(1)[0][0]
        killed = time.monotonic()
        agents[int(victim.removeprefix("flows.")) - 1].kill()
        if alone:
            begun().ready().say("go")
        recorded = {
            f"{id}.{number}"
            for id in ids
            for number in range(
                sum('"what":"step"' in text for text in server.client.lrange(f"{{mesh}}:journal:{id}", 0, -1))
            )
        }
        asyncio.run(run_agents.finish(server.url, ids))
        lines = [line.split() for line in ledger.read_text().splitlines()]
        times = Counter(name for name, _ in lines)
        resumed: dict[str, float] = {}
        for name, at in lines:
            if float(at) > killed:
                resumed.setdefault(name.partition(".")[0], float(at) - killed)
        again = sum(times[name] - 1 for name in recorded)
        return [resumed[id] for id, holder in holders.items() if holder == victim and id in resumed], again
