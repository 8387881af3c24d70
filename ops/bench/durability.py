"""The cost of the settings for money: `appendfsync always`, two confirming replicas, and ``unconfirmed=wait``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from ops.bench.drain import of_agents
from ops.bench.figures import Figure
from ops.bench.process import Server, until
from ops.bench.runs import run_flows, serving
from ops.bench.workload_size import Size

__all__ = ["measure"]

#: By name: the value of appendfsync, and the options in the URL.
SETUPS = {
    "everysec": ("everysec", ""),
    "always": ("always", ""),
    "replicas:2": ("always", "?durability=replicas:2"),
    "wait": ("always", "?durability=replicas:2&unconfirmed=wait"),
}


@contextmanager
def _primary(appendfsync: str, options: str) -> Iterator[Server]:
    with ExitStack() as stack:
        primary, *replicas = (stack.enter_context(Server()) for _ in range(3 if options else 1))
        for server in (primary, *replicas):
            server.client.config_set("appendfsync", appendfsync, "repl-diskless-sync-delay", "0")
        for replica in replicas:
            replica.client.replicaof("127.0.0.1", str(primary.port))

        def in_sync() -> bool:
            primary.client.set("synced", "")
            return bool(primary.client.wait(len(replicas), 100) == len(replicas))

        until(in_sync, 60.0, "the replicas confirm writes")
        primary.url += options
        yield primary


def _rates(setup: str, size: Size) -> dict[str, float]:
    start = partial(_primary, *SETUPS[setup])
    rates = {"tasks": of_agents(1, size.drain // 2, size.slots, start=start).rate}
    with serving(1, start) as (server, _):
        for name, workflow, count, at_once in (
            ("local steps of 64 runs", "local", size.flows // 10, 64),
            ("calls of 64 runs", "chain", size.flows // 20, 64),
            ("calls of one run", "chain", max(1, size.chains // 10), 1),
        ):
            report = run_flows(server, workflow=workflow, steps=10, count=count, at_once=at_once)
            rates[name] = 10 * count / report["seconds"]
    return rates


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure one agent with each setup."""
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for turn in range(size.rounds):
        for setup in SETUPS:
            say(f"durability, round {turn + 1} of {size.rounds}: {setup}")
            for name, rate in _rates(setup, size).items():
                found[name][setup].append(rate)
    figures = []
    for name, rates in found.items():
        figures += [Figure.shown(f"{name}, {setup}", "/s", rates[setup]) for setup in SETUPS if setup != "wait"]
        figures.append(
            Figure.against(f"{name}, wait", "/s", rates["wait"], "replicas:2", rates["replicas:2"], least=0.7)
        )
    return figures
