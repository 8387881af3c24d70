"""The cost of waiting for two replicas behind a sentinel, and of `appendfsync always`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean

from ops.bench.drain import of_agents
from ops.bench.figures import Figure
from ops.bench.process import Server, until
from ops.bench.runs import run_flows, serving
from ops.bench.workload_size import Size
from streammesh.store.server_binary import find_server

__all__ = ["measure"]

#: By name: the value of appendfsync, and the options in the Sentinel URL, or None for a single server.
SETUPS = {
    "one server": ("everysec", None),
    "one server, always": ("always", None),
    "replicas, no waiting": ("everysec", "?durability=primary"),
    "replicas, default": ("everysec", ""),
    "replicas, always": ("always", ""),
}
#: The setup with which each is compared.
BASES = {
    "one server, always": "one server",
    "replicas, default": "replicas, no waiting",
    "replicas, always": "replicas, no waiting",
}


@contextmanager
def _primary(appendfsync: str, options: str | None) -> Iterator[Server]:
    with ExitStack() as stack:
        primary, *replicas = (stack.enter_context(Server()) for _ in range(1 if options is None else 3))
        for server in (primary, *replicas):
            server.client.config_set("appendfsync", appendfsync, "repl-diskless-sync-delay", "0")
        for replica in replicas:
            replica.client.replicaof("127.0.0.1", str(primary.port))

        def in_sync() -> bool:
            primary.client.set("synced", "")
            return bool(primary.client.wait(len(replicas), 100) == len(replicas))

        until(in_sync, 60.0, "the replicas confirm writes")
        if options is not None:
            (config := Path(primary.folder, "sentinel.conf")).write_text(
                f"sentinel monitor mesh 127.0.0.1 {primary.port} 1\n"
            )
            sentinel = stack.enter_context(Server([find_server(), str(config), "--sentinel"]))
            until(lambda: len(sentinel.client.sentinel_slaves("mesh")) == 2, 60.0, "the sentinel knows the replicas")
            primary.url = f"redis+sentinel://127.0.0.1:{sentinel.port}/mesh{options}"
        yield primary


def _one_at_a_time(start: Callable[[], AbstractContextManager[Server]], size: Size) -> dict[str, float]:
    with start() as server:
        child = server.child("enqueue", count=max(1, size.enqueue // 10)).ready()
        child.say("go")
        enqueues = child.hear(120.0)
    with start() as server:
        server.child("agent", slots=32).ready().say("go")
        child = server.child("call", count=max(1, size.calls // 4)).ready()
        child.say("go")
        return {"single enqueues": enqueues, "single calls": 1000 / fmean(child.hear(120.0))}


def _rates(setup: str, size: Size) -> dict[str, float]:
    start = partial(_primary, *SETUPS[setup])
    rates = {"tasks": of_agents(1, size.drain // 2, size.slots, start=start).rate, **_one_at_a_time(start, size)}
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
    return [
        Figure.shown(f"{name}, {setup}", "/s", rates[setup], floor=BASES[setup], floors=rates[BASES[setup]])
        if setup in BASES
        else Figure.shown(f"{name}, {setup}", "/s", rates[setup])
        for name, rates in found.items()
        for setup in SETUPS
    ]
