"""A worker stays if a library starts helper processes at its first call, as PyTorch and scikit-learn do."""

import os
import signal
import time
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context

from streammesh import Agent
from streammesh.testing import working


@cache
def pool():
    return ProcessPoolExecutor(1, get_context("spawn"))


def use(what: str) -> int:
    if what == "handler":
        signal.signal(signal.SIGCHLD, lambda *_: None)
    elif what == "ignored signal":
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    elif what == "pool":
        pool().submit(abs, 1).result()
    elif what == "busy pool":
        pool().submit(time.sleep, 600)
    return os.getpid()


async def test_only_unfinished_work_or_an_ignored_sigchld_replaces_the_worker(mesh):
    agent = Agent("model")
    agent.capability("use", isolation="process")(use)
    async with working(mesh, agent):
        uses = ("handler", "pool", "handler", "pool", "busy pool", "ignored signal", "nothing")
        pids = [await mesh.call("use", what=what) for what in uses]
    assert [pids.index(pid) for pid in pids] == [0, 0, 0, 0, 0, 5, 6]
