"""Agents and servers work under the conditions of a container."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh import Agent
from streammesh.agent.liveness import heartbeat
from streammesh.cli.main import root
from tests.support.eventually import eventually, eventually_sync

UNSHARE = ["unshare", "--pid", "--fork", "--kill-child", *(["--map-root-user"] if os.geteuid() else [])]
SLOW_IMPORT = """
import os, pathlib, threading
pathlib.Path("pid").write_text(os.readlink("/proc/self"))
threading.Event().wait()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs PID namespaces")
def test_sigterm_stops_the_first_process_while_it_imports_the_app(tmp_path, url):
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs the right to create a PID namespace")
    (tmp_path / "slow.py").write_text(SLOW_IMPORT)
    (pid := tmp_path / "pid").touch()
    command = [*UNSHARE, sys.executable, "-m", "streammesh", "-u", url, "agent", "--app", "slow:agent"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    ) as pod:
        try:
            os.kill(int(eventually_sync(pid.read_text)), signal.SIGTERM)
            assert pod.wait(30) == 143
        finally:
            pod.kill()


async def test_the_ready_file_stays_fresh_with_a_long_lease(mesh, tmp_path, monkeypatch):
    monkeypatch.setattr(heartbeat, "MAX_AGE", 0.1)
    mesh.testing_hooks.heartbeat_interval = None
    agent, ready, seen = Agent("shop", lease=3600), tmp_path / "ready", set()
    agent.capability("export")(lambda: None)
    async with asyncio.TaskGroup() as group:
        group.create_task(agent.serve(mesh, ready_file=ready))
        await eventually(ready.exists)
        await eventually(lambda: seen.add(ready.read_text()) or len(seen) > 5)
        agent.stop()


@pytest.mark.parametrize(("name", "default"), [("web", 8080), ("serve", 8000)])
@pytest.mark.parametrize("value", ["tcp://10.0.0.7:80", "9000"])
def test_the_variable_of_a_kubernetes_service_is_not_a_port(monkeypatch, name, default, value):
    monkeypatch.setenv(f"STREAMMESH_{name.upper()}_PORT", value)
    parent = root.make_context("streammesh", [name])
    context = root.get_command(parent, name).make_context(name, ["--expose", "*"] * (name == "serve"), parent)
    assert context.params["port"] == (9000 if value == "9000" else default)
