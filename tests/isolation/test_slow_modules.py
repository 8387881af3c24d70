"""The module of a handler in another process: its import is not the task's time, and its open files lose nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.isolation.conftest import at_work

SCRIPT = """
import atexit, time
from streammesh import Agent
agent = Agent("script", lease=2.0, grace=2.0)
if __name__ != "__main__":
    time.sleep(3)
    file = open("lines", "a")
    atexit.register(file.write, " goodbye")

@agent.capability("note", isolation=ISOLATION, timeout=2.5)
def note(): file.write("noted")

if __name__ == "__main__":
    agent.run()
"""


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_a_module_takes_its_time_and_keeps_its_lines(url: str, tmp_path: Path, isolation: str) -> None:
    (tmp_path / "library.py").write_text(f"ISOLATION = {isolation!r}{SCRIPT}")
    with at_work(url, tmp_path, "library.py") as agent:
        agent.mesh.call("note", timeout=30)
        agent.process.terminate()
        agent.process.wait(30)
    assert (tmp_path / "lines").read_text() == "noted goodbye"
