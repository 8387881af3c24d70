"""Nothing that tasks have written to open files is lost when the agent's process exits."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from streammesh import sync
from tests.conftest import ended


@pytest.mark.parametrize("leaves", ["pass", "threading.Thread(target=time.sleep, args=(600,), daemon=False).start()"])
def test_module_level_file_is_flushed_after_a_drain(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, tmp_path: Path, leaves: str
) -> None:
    audit = tmp_path / "audit"
    code = f"""
import threading, time
from streammesh import Agent
agent, file = Agent("a"), open({str(audit)!r}, "w")
@agent.capability("note")
def note():
    file.write("done")
    {leaves}
raise SystemExit(agent.run({url!r}, namespace={namespace!r}))
"""
    # An interpreter of its own: a fork of a prepared one ends in another way.
    program = script(f"import os, sys\nos.execv(sys.executable, [sys.executable, '-c', {code!r}])")
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.call("note", timeout=30)
    program.send_signal(signal.SIGTERM)
    assert ended(program)[0] == 143
    assert audit.read_text() == "done"
