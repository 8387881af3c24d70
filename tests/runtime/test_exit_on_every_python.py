"""An agent exits cleanly on every supported Python. 3.12.0 to 3.12.2 start no thread after the main thread ends."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from streammesh import sync
from tests.runs import pythons

APP = """
import threading
from streammesh import Agent

agent = Agent("shop")

@agent.capability("work")
def work(leave_thread: bool) -> None:
    if leave_thread:
        threading.Thread(target=threading.Event().wait, daemon=False).start()
"""


@pytest.mark.full
@pytest.mark.parametrize("leave_thread", [False, True], ids=["idle", "abandoned thread"])
@pytest.mark.parametrize("version", pythons.PYTHONS)
def test_an_agent_exits_without_a_traceback(
    version: str, leave_thread: bool, url: str, namespace: str, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(APP)
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        task = mesh.enqueue("work", leave_thread=leave_thread)
        arguments = ["-m", "streammesh", "--url", url, "-N", namespace, "agent", "--app", "shop:agent", "--burst"]
        done = subprocess.run(
            [pythons.environment(version), "-P", *arguments],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(pythons.ROOT)},
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert task.record().state == "succeeded"
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
