"""A task that fails in a worker process reports the real cause."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh.errors import TaskDead
from tests.isolation.conftest import AtWork, at_work
from tests.support.servers import Server

SCRIPT = """
import dataclasses, pathlib, sys, tenacity
from streammesh import Agent
agent = Agent("script", slots=1)

@dataclasses.dataclass
class Order:
    count: int
    def __post_init__(self): self.each = 10 / self.count

def builds(order: Order): return order.each
def fails(): raise ValueError("no")
@dataclasses.dataclass(frozen=True)
class Declined(Exception):
    code: int

async def declines(): raise Declined(51)
def prints(): print("a line"); return 1

for how in ("process", "rq"):
    agent.capability(f"builds-{how}", isolation=how)(builds)
    agent.capability(f"prints-{how}", isolation=how)(prints)
    agent.capability(f"declines-{how}", isolation=how)(declines)
    exits = tenacity.Retrying(retry=tenacity.retry_if_exception(lambda error: sys.exit(3)))
    agent.capability(f"judged-{how}", isolation=how, retry=exits)(fails)

@agent.capability("grows", isolation="process", memory=256 * 1024**2)
def grows(kept=[]):
    while True: kept.append({"n": [len(kept)]})

@agent.capability("grows-on-the-loop", isolation="process", memory=256 * 1024**2)
async def grows_on_the_loop(): grows()

@agent.capability("caches", isolation="process")
def caches(kept=[]): kept.append(bytes(300 * 1024**2))

@agent.capability("small", isolation="process", memory=256 * 1024**2)
def small(): return len(bytes(20 * 1024**2))

if __name__ == "__main__":
    # Each test meets these.
    sys.path.append(pathlib.Path.cwd())
    sys.argv.clear()
    agent.run()
"""
apart = pytest.mark.parametrize("isolation", ["process", "rq"])


@pytest.fixture(scope="module")
def agent(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[AtWork]:
    folder = tmp_path_factory.mktemp("causes")
    (folder / "app.py").write_text(SCRIPT)
    with at_work(server.url, folder, "app.py") as agent:
        yield agent


@apart
def test_payload_constructor_error_includes_its_traceback(agent: AtWork, isolation: str) -> None:
    with pytest.raises(TaskDead, match="ZeroDivisionError") as caught:
        agent.mesh.call(f"builds-{isolation}", order={"count": 0}, timeout=30)
    assert caught.value.reason == "invalid_payload"
    assert "10 / self.count" in caught.value.detail


@apart
def test_frozen_exception_from_an_async_handler_reaches_the_caller(agent: AtWork, isolation: str) -> None:
    with pytest.raises(TaskDead, match="Declined: 51"):
        agent.mesh.call(f"declines-{isolation}", timeout=30)


@apart
def test_system_exit_in_a_retry_policy_is_reported_in_the_task_error(agent: AtWork, isolation: str) -> None:
    with pytest.raises(TaskDead, match=r"the retry policy of \S+ failed, SystemExit: 3, on ValueError: no"):
        agent.mesh.call(f"judged-{isolation}", timeout=30)


@pytest.mark.parametrize("name", ["grows", "grows-on-the-loop"])
def test_gradual_memory_growth_is_reported_as_a_memory_limit_error(agent: AtWork, name: str) -> None:
    with pytest.raises(TaskDead, match="memory limit of grows"):
        agent.mesh.call(name, timeout=30)


def test_memory_cached_by_another_handler_does_not_count_toward_the_memory_limit_of_a_task(agent: AtWork) -> None:
    for _ in range(2):
        agent.mesh.call("caches", timeout=30)
        assert agent.mesh.call("small", timeout=30)


@apart
def test_workers_run_when_the_agent_has_no_stderr(url: str, tmp_path: Path, isolation: str) -> None:
    (tmp_path / "app.py").write_text(SCRIPT)
    closed = "import os, sys; os.close(2); os.execv(sys.executable, [sys.executable, 'app.py'])"
    with at_work(url, tmp_path, "-c", closed) as agent:
        assert agent.mesh.call(f"prints-{isolation}", timeout=30) == 1
